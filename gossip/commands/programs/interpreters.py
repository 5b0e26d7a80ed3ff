"""Recognises a command that starts Python, and rewrites it so that this Python reads PYTHONPATH."""

import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

PYTHON_NAME = re.compile(r"(python|pypy)[\d.]*[tdw]?(\.exe)?", re.IGNORECASE)
SHORT_OPTIONS = re.compile(r"-(?!-)([^cmWX]*)([cmWX]?)(.*)", re.DOTALL)  # flags, an option with a value, the value
FIRST_LINE_BYTES_MAX = 1024


@dataclass(frozen=True, slots=True)
class Start:
    """How to start a command."""

    path: str
    words: Sequence[str]
    is_python: bool = False  # and imports sitecustomize
    ignores_variables: bool = False  # it was meant to ignore PYTHONPATH and its like


def plan_start(path: str, command: Sequence[str]) -> Start:
    """Return how to start a command whose first word was found at `path`."""
    if Path(path).stem == "conda" and list(command[1:2]) == ["run"]:  # it would hold the ticket back until the end
        return Start(path, [*command[:2], "--no-capture-output", *command[2:]])
    words = list(command)
    if not _is_python(path):
        interpreter = _interpreter_of_script(path)
        if not (interpreter and _is_python(interpreter[0])):
            return Start(path, command)
        words = [*interpreter, path, *command[1:]]
    arguments, flags = _without_isolation(words[1:])
    if "S" in flags:
        return Start(path, command)
    if flags.isdisjoint("EI"):
        return Start(path, command, is_python=True)
    return Start(shutil.which(words[0]) or words[0], [words[0], *arguments], is_python=True, ignores_variables=True)


def _is_python(path: str) -> bool:
    return PYTHON_NAME.fullmatch(Path(path).name) is not None


def _interpreter_of_script(path: str) -> list[str]:
    """Return the words of a script's first line, without `env`. pipx, for one, adds -E there."""
    with suppress(OSError, ValueError), Path(path).open("rb") as file:
        if (line := file.readline(FIRST_LINE_BYTES_MAX)).startswith(b"#!"):
            words = line[2:].decode().split()
            return words[2 if words[1:2] == ["-S"] else 1 :] if words and Path(words[0]).name == "env" else words
    return []


def _without_isolation(arguments: Sequence[str]) -> tuple[list[str], set[str]]:
    """Return Python's arguments without -E, and with the rest of what -I implies. Also return the flags it had."""
    kept: list[str] = []
    rest, found = list(arguments), set[str]()
    while rest and rest[0] != "-" and (match := SHORT_OPTIONS.fullmatch(rest[0])):
        del rest[0]
        flags, option, value = match.groups()
        found.update(flags)
        if word := flags.replace("E", "").replace("I", "sP") + option + value:
            kept.append(f"-{word}")
        if option in ("c", "m"):
            break
        if option and not value and rest:
            kept.append(rest.pop(0))
    return kept + rest, found
