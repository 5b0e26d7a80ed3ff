"""Summarises which files of a picture collection were read, and why each of the others was left out."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

FILE_SUMMARY_NAME = "files.json"  # stored in the folder of a prepared data set
NAMES_SHOWN = 3  # example names per reason in the printed summary
NAMES_KEPT = 100  # example names per reason in JSON
# The reasons for leaving a file out, as they are shown to the user.
HIDDEN = "hidden and system files"
NOT_PICTURES = "files that are not pictures"
ROUTINE_REASONS = (HIDDEN, NOT_PICTURES)  # these occur in most collections and need no warning
UNREADABLE = "pictures that cannot be read"


class LeftOut(msgspec.Struct, frozen=True):
    """The files that were left out for one reason, with the first NAMES_KEPT of their names."""

    reason: str
    count: int
    names: tuple[str, ...]


class FileSummary(msgspec.Struct, frozen=True):
    """A summary of the files in a picture collection.

    Attributes:
        found: The total number of files; 0 for data that are not picture files.
        read: The number of pictures that are used.
        classes_from: An explanation of where the class labels came from.
        left_out: The remaining files, grouped by reason.
    """

    found: int = 0
    read: int = 0
    classes_from: str = ""
    left_out: tuple[LeftOut, ...] = ()

    def lines(self, warnings: Sequence[str] = ()) -> list[str]:
        """Format the summary for the user, followed by any of `warnings` that it does not already contain."""
        if not self.found:
            return [*warnings]
        count = sum(entry.count for entry in self.left_out)
        noun = "files" if self.found > 1 else "file"
        lines = [f"{self.found:,} {noun} found, {self.read:,} read"]
        if count:
            lines[0] += f", {count:,} left out"
        if self.classes_from:
            lines.append(f"classes: {self.classes_from}")
        lines += [
            format_count_line(left_out_heading(entry.reason), entry.count, entry.names) for entry in self.left_out
        ]
        return [*dict.fromkeys([*lines, *warnings])]

    def as_json(self) -> dict[str, Any]:
        """Return the "files" entry of a command's JSON output, or {} for data that are not picture files."""
        return {"files": msgspec.to_builtins(self)} if self.found else {}


def load_file_summary(folder: Path) -> FileSummary:
    """Load the file summary of a prepared data set. Returns an empty summary if there is none."""
    try:
        return msgspec.json.decode((folder / FILE_SUMMARY_NAME).read_bytes(), type=FileSummary)
    except OSError, ValueError, msgspec.DecodeError:
        return FileSummary()


def left_out_heading(reason: str) -> str:
    """Turn "reason; advice" into the heading "reason, left out; advice"."""
    description, semicolon, advice = reason.partition(";")
    return reason if "left out" in reason else f"{description}, left out{semicolon}{advice}"


def format_count_line(heading: str, count: int, names: Sequence[str]) -> str:
    """Format a report line as "heading: count (example names)"."""
    return f"{heading}: {count:,} ({format_examples(names)})"


def format_examples(names: Iterable[str], count: int = NAMES_SHOWN) -> str:
    """Join the first `count` distinct names, replacing terminal control characters with "?"."""
    distinct_names = [*dict.fromkeys(names)]
    text = ", ".join(distinct_names[:count]) + (" ..." if len(distinct_names) > count else "")
    return "".join("?" if char < " " or "\x7f" <= char <= "\x9f" else char for char in text)
