"""Writes and reads audits.jsonl in a run's folder, which records the verdicts of `gossip audit`.

The verdict "sound" means that the member passed, and "unsound" that it failed.
"""

import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gossip.errors import SpecError, cause, writing_to
from gossip.util.strict_json import strict_json

NAME = "audits.jsonl"
CONCLUSIVE_VERDICTS = ("sound", "unsound")


@dataclass(slots=True)
class Audits:
    """The combined verdicts of past audits.

    Attributes:
        unsound: The keys of members that failed any audit: they did not do the work that they claim.
        sound: The number of verified samples of each member that passed, by key.
    """

    unsound: set[bytes] = field(default_factory=set)
    sound: dict[bytes, int] = field(default_factory=dict)


def append_audits(folder: Path, results: Iterable[Mapping[str, Any]]) -> None:
    """Append the conclusive audit results to the file in `folder`.

    Raises:
        SpecError: If it cannot be written.
    """
    lines = [
        strict_json({"t": round(time.time(), 3)} | {name: result[name] for name in ("key", "verdict", "samples")})
        for result in results
        if result["verdict"] in CONCLUSIVE_VERDICTS
    ]
    with writing_to(folder / NAME, "make room"), (folder / NAME).open("a", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in lines)


def read_audits(folders: Iterable[Path]) -> Audits:
    """Read and combine the audit results in these folders.

    Raises:
        SpecError: If a file is unreadable.
    """
    audits = Audits()
    for path in (folder / NAME for folder in folders):
        try:
            for line in path.read_text(encoding="utf-8").splitlines():
                audit = json.loads(line)
                key = bytes.fromhex(audit["key"])
                samples = int(audit["samples"])
                if audit["verdict"] == "unsound":
                    audits.unsound.add(key)
                else:
                    audits.sound[key] = max(samples, audits.sound.get(key, 0))
        except FileNotFoundError:
            continue
        except (OSError, ValueError, LookupError, TypeError) as error:
            raise SpecError(
                f"{path}: cannot be read ({cause(error)}); remove it, and run gossip audit again"
            ) from error
    return audits
