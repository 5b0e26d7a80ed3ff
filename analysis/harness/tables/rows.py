"""Stores the raw results of benchmark runs, and identifies the code and the machine that produced them."""

from __future__ import annotations

import ast
import hashlib
import platform
import re
import subprocess
from collections.abc import Iterable
from functools import cache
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
    commit: str
    code: str  # the fingerprint of the measured code, or of the code at the commit `confirmed`
    machine: str
    confirmed: str = ""  # a later commit, at which one seed of this case gave exactly the same figures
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


def matching_files(patterns: Iterable[str]) -> list[Path]:
    """Return the repository's files that match the glob patterns. Raises DataError if a pattern matches nothing."""
    matches = {pattern: list(CHECKOUT.glob(pattern)) for pattern in patterns}
    if missing := [pattern for pattern, paths in matches.items() if not paths]:
        raise DataError(f"{missing[0]}: expected measured code there; correct analysis/harness/tables/catalog.py")
    return sorted({path for paths in matches.values() for path in paths}, key=Path.as_posix)


def fingerprint(paths: Iterable[Path]) -> str:
    """Return a hash of the files' code that ignores comments, docstrings, formatting and `main` functions."""
    return hashlib.sha256("".join(map(_normalised_source, paths)).encode()).hexdigest()[:12]


@cache
def _normalised_source(path: Path) -> str:
    text = path.read_text(encoding="utf-8")
    return _dump_syntax(ast.parse(text)) if path.suffix == ".py" else text


def _dump_syntax(node: object) -> str:
    """Serialise a syntax tree. Unlike `ast.dump`, leave out empty fields, which differ between Python versions."""
    match node:
        case None | ast.Expr(value=ast.Constant()) | ast.FunctionDef(name="main"):
            return ""
        case ast.AST():
            dumps = {name: _dump_syntax(value) for name, value in ast.iter_fields(node)}
            fields = [f"{name}={text}" for name, text in dumps.items() if text]
            return f"{type(node).__name__}({','.join(fields)})"
        case list():
            return "".join(map(_dump_syntax, node))
    return ascii(node)


def current_commit(patterns: Iterable[str]) -> str:
    """Return the current commit, with "-dirty" if matching files have changed since, or "unknown" without git."""

    def git(*args: str) -> str:
        command = ["git", "--no-optional-locks", "--glob-pathspecs", "--git-dir=.git", *args]
        return subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=True).stdout.strip()

    try:
        return git("rev-parse", "HEAD")[:8] + ("-dirty" if git("status", "--porcelain", "--", *patterns) else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def machine() -> str:
    """Describe this machine's processor and number of cores."""
    info = Path("/proc/cpuinfo")
    model = re.search(r"^model name\s*: (.+)", info.read_text(encoding="utf-8") if info.exists() else "", re.MULTILINE)
    return f"{model[1] if model else platform.machine()}, {available_cores()} cores"
