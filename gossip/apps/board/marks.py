"""Stores what a page has changed of a run's tags and note, and keeps what other pages have changed meanwhile."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gossip.errors import SpecError
from gossip.node.listing import mark, marks

NOTE_CHARS_MAX = 20_000
TAG_CHARS_MAX = 100
TAGS_MAX = 50  # per run
REMEDIES = ("tell", "halve", "stop")  # for an unhealthy run; see `Watch`


def change_marks(folders: Sequence[Path], stored: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Apply a page's request, and return the run's marks. They are gathered in its first folder.

    Args:
        folders: The run's folders.
        stored: The "tags" and "note" of all these folders together.
        request: Any of "tags", "note" and "if_sick". "before" has the tags and note from which the page's edits began.
            Without it, the request replaces what is stored.

    Raises:
        SpecError: If something is too long. Nothing is stored then.
        OSError: If a folder cannot be written.
    """
    before = request.get("before") or stored
    wanted = [str(tag) for tag in request.get("tags", before["tags"])]
    kept = [tag for tag in stored["tags"] if tag in wanted or tag not in before["tags"]]
    tags = list(dict.fromkeys([*kept, *(tag for tag in wanted if tag not in before["tags"])]))
    note = _merged_note(before["note"], stored["note"], str(request.get("note", before["note"])))
    _check_size("a note", len(note), NOTE_CHARS_MAX, "characters")
    _check_size("a tag", max(map(len, tags), default=0), TAG_CHARS_MAX, "characters")
    _check_size("a list", len(tags), TAGS_MAX, "tags")
    remedy = {"if_sick": request["if_sick"]} if request.get("if_sick") in REMEDIES else {}
    mark(folders[0], tags=tags, note=note, **remedy)
    for folder in folders[1:]:
        if (other := marks(folder))["tags"] or other["note"]:
            mark(folder, tags=[], note="")
    return marks(folders[0])


def _merged_note(before: str, stored: str, wanted: str) -> str:
    """Return the edited note. If another page has edited it too, the lines that it has added are kept."""
    if wanted == before:
        return stored
    known = {*before.splitlines(), *wanted.splitlines()}
    return "\n".join([wanted, *(line for line in stored.splitlines() if line not in known)])


def _check_size(what: str, size: int, size_max: int, unit: str) -> None:
    if size > size_max:
        raise SpecError(f"{what} of {size:,} {unit}; expected {size_max:,} at most, so shorten it")
