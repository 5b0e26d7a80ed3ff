"""The account of a collection of pictures: every file that was found is either read, or left out for one reason."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

ACCOUNT = "files.json"  # beside prepared data
NAMES_SHOWN, NAMES_KEPT = 3, 100  # for each reason: in a line, and in JSON
# Reasons that healthy collections have too.
HIDDEN, NO_PICTURES = ROUTINE = "hidden and system files", "files that are not pictures"
UNREADABLE = "pictures that cannot be read"


class LeftOut(msgspec.Struct, frozen=True):
    """The files that are left out for one reason. names: the first NAMES_KEPT."""

    reason: str
    count: int
    names: tuple[str, ...]


class Account(msgspec.Struct, frozen=True):
    """found: 0 for data that are not picture files. classes_from: what gave the classes, and why."""

    found: int = 0
    read: int = 0
    classes_from: str = ""
    left_out: tuple[LeftOut, ...] = ()

    def lines(self, odd: Sequence[str] = ()) -> list[str]:
        """The account for a person, followed by those lines of `odd` that it does not have."""
        if not self.found:
            return [*odd]
        count = sum(each.count for each in self.left_out)
        lines = [f"{self.found:,} file{'s' * (self.found > 1)} found, {self.read:,} read"]
        lines[0] += f", {count:,} left out" * bool(count)
        lines += [f"classes: {self.classes_from}"] * bool(self.classes_from)
        lines += [line_of(as_kind(each.reason), each.count, each.names) for each in self.left_out]
        return [*dict.fromkeys([*lines, *odd])]

    def as_json(self) -> dict[str, Any]:
        """The key that a command's JSON gets; none for data that are not picture files."""
        return {"files": msgspec.to_builtins(self)} if self.found else {}


def account_in(folder: Path) -> Account:
    """The account of prepared data; an empty one where they have none."""
    try:
        return msgspec.json.decode((folder / ACCOUNT).read_bytes(), type=Account)
    except (OSError, ValueError, msgspec.DecodeError):
        return Account()


def as_kind(reason: str) -> str:
    """With "left out" before the advice, which follows a semicolon."""
    what, semicolon, advice = reason.partition(";")
    return reason if "left out" in reason else f"{what}, left out{semicolon}{advice}"


def line_of(kind: str, count: int, names: Sequence[str]) -> str:
    return f"{kind}: {count:,} ({some(names)})"


def some(names: Iterable[str], count: int = NAMES_SHOWN) -> str:
    """The first few names, each once, without characters that a terminal would obey."""
    shown = [*dict.fromkeys(names)]
    text = ", ".join(shown[:count]) + (" ..." if len(shown) > count else "")
    return "".join("?" if sign < " " or "\x7f" <= sign <= "\x9f" else sign for sign in text)
