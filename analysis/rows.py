"""Keeps the raw result of each single run of a benchmark, with the commit and the machine that it was measured on.

Nothing is kept unless the environment variable GOSSIP_ROWS names a folder.
"""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, Literal

import gossip
from gossip.observe import strict_json
from gossip.platforms.limits import available_cores
from gossip.platforms.locks import lock_file

VARIABLE = "GOSSIP_ROWS"


def record(benchmark: str, kind: Literal["simulated", "live"], row: Mapping[str, Any]) -> None:
    """Append a line to BENCHMARK.jsonl. Several processes may do so at once.

    row: the settings, seed and figures of one run, as plain JSON. Numbers that are not finite become null.
    """
    if not (folder := os.environ.get(VARIABLE)):
        return
    line = strict_json({**_origin(), "kind": kind, "row": dict(row)})
    Path(folder).mkdir(parents=True, exist_ok=True)
    with Path(folder, f"{benchmark}.jsonl").open("a", encoding="utf-8") as file:
        lock_file(file.fileno(), wait=True)
        file.write(line + "\n")


def version_of(checkout: Path) -> dict[str, Any]:
    """Its commit, and whether tracked code or experiments differ from it. Both are None if git cannot tell."""

    def git(*words: str) -> str:
        command = ["git", "--no-optional-locks", "--git-dir=.git", *words]
        return subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=True).stdout.strip()

    try:
        changed = git("status", "--porcelain", "--untracked-files=no", "--", "*.py", "*.toml", ":!tests")
        return {"commit": git("rev-parse", "HEAD"), "dirty": bool(changed)}
    except (OSError, subprocess.CalledProcessError):
        return {"commit": None, "dirty": None}


@cache
def _origin() -> dict[str, Any]:
    info = Path("/proc/cpuinfo")
    model = re.search(r"^model name\s*: (.+)", info.read_text(encoding="utf-8") if info.exists() else "", re.MULTILINE)
    cpu = model[1] if model else platform.machine()
    machine = {"cpu": cpu, "cores": os.cpu_count(), "cores_available": available_cores()}
    return version_of(Path(gossip.__file__).parents[1]) | {"machine": machine}


if os.environ.get(VARIABLE):
    _origin()  # when the code is loaded: the checkout may change during a long run
