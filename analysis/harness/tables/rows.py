"""Stores the raw results of benchmark runs, with the version and the machine that produced them."""

import platform
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal

import msgspec

from gossip.errors import DataError
from gossip.platforms.limits import available_cores
from harness import CHECKOUT

FOLDER = CHECKOUT / "analysis" / "results"

Kind = Literal["live", "simulated", "computed"]


class Row(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one run, stored as one line of results/NAME.jsonl."""

    case: dict[str, Any]  # the arguments of the run
    tuned: dict[str, float]  # arguments that tuning has chosen, such as the learning rate; they override `case`
    seed: int
    figures: dict[str, float]  # the measured metrics
    kind: Kind
    version: str  # the version of gossip that made the run, or that reproduced one seed of its case exactly
    rival_revision: str = ""  # see revisions.py; empty if the run measures gossip
    machine: str
    curve: list[tuple[float, float]] = []  # for plots: the quality of the model against seconds or steps


def read(name: str) -> list[Row]:
    """Return a benchmark's stored rows. Raises DataError if its file is damaged."""
    path = FOLDER / f"{name}.jsonl"
    try:
        return msgspec.json.Decoder(Row).decode_lines(path.read_bytes()) if path.exists() else []
    except msgspec.DecodeError as error:
        raise DataError(f"{path}: expected a row on each line ({error}); restore or delete the file") from error


def write(name: str, rows: Iterable[Row]) -> None:
    """Replace a benchmark's stored rows atomically."""
    temporary = FOLDER / f"{name}.tmp"
    temporary.write_bytes(b"".join(sorted(msgspec.json.encode(row) + b"\n" for row in rows)))
    temporary.replace(FOLDER / f"{name}.jsonl")


def delete(name: str) -> None:
    (FOLDER / f"{name}.jsonl").unlink(missing_ok=True)


def machine() -> str:
    """Describe this machine's processor and number of cores."""
    info = Path("/proc/cpuinfo")
    model = re.search(r"^model name\s*: (.+)", info.read_text(encoding="utf-8") if info.exists() else "", re.MULTILINE)
    return f"{model[1] if model else platform.machine()}, {available_cores()} cores"
