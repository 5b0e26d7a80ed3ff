"""Takes `uv run` and `poetry run` off a deployed command, since the host's environment is made for it already."""

from collections.abc import Sequence
from typing import NamedTuple

# The options of `uv run` that choose dependencies, with the number of their values.
CHOOSING = dict.fromkeys(("--extra", "--no-extra", "--group", "--no-group", "--package"), 1) | dict.fromkeys(
    ("--all-extras", "--all-groups", "--all-packages", "--no-dev", "--no-default-groups"), 0
)
WITHOUT_EFFECT = ("--frozen", "--locked", "--no-sync", "--active", "--quiet", "-q", "--")


class Unwrapped(NamedTuple):
    command: tuple[str, ...]
    uv_options: tuple[str, ...] = ()  # those of CHOOSING


def unwrap(command: Sequence[str]) -> Unwrapped:
    """Return the command that the launcher would run. A launcher stays if it has an option that is not known here."""
    if tuple(command[:2]) not in (("uv", "run"), ("poetry", "run")):
        return Unwrapped(tuple(command))
    words, options = list(command[2:]), []
    while words and words[0].startswith("-") and words[0] != "-m":
        word = words.pop(0)
        if word.partition("=")[0] in CHOOSING:
            count = CHOOSING.get(word, 0)
            options += [word, *words[:count]]
            del words[:count]
        elif word not in WITHOUT_EFFECT:
            return Unwrapped(tuple(command))
    if not words:
        return Unwrapped(tuple(command))
    python = ["python"] if words[0] == "-m" or words[0].endswith(".py") else []
    return Unwrapped((*python, *words), tuple(options))
