"""Tests that directory entries are accepted only as their owner signed them."""

from __future__ import annotations

from typing import Any

import pytest
from entries import HOUR, KEY, NOW, OTHER, entry, said

from gossip.apps.directory.entry import VALID_MAX_S, id_of, read_entry, refuse_expired
from gossip.errors import PeerError


def test_an_entry_comes_back_as_it_was_signed() -> None:
    found = read_entry(said(entry()), NOW)
    assert found.id == id_of(KEY.public, "ab" * 8) and found.owner == KEY.public
    assert (found.title, found.memory_bytes, found.until) == ("Camera traps", 10**9, None)


GOOD, THEIRS = said(entry()), said(entry(title="Mine"), OTHER)


@pytest.mark.parametrize(
    ("code", "given", "after_s"),
    [
        ("changed", GOOD | {"title": "Buy my coins"}, 0),
        ("changed", GOOD | {"needs": GOOD["needs"] | {"memory": 1}}, 0),
        ("changed", GOOD | {"signature": THEIRS["signature"]}, 0),
        ("changed", GOOD | {"more": 1}, 0),
        ("forged", THEIRS | {"id": GOOD["id"]}, 0),
        ("forged", GOOD | {"owner": OTHER.public}, 0),
        ("old", GOOD, HOUR),
        ("unreadable", said(entry(title="\x1b[2J")), 0),
        ("unreadable", said(entry(expires=NOW + 2 * VALID_MAX_S)), 0),
        ("unreadable", GOOD | {"needs": 5}, 0),
        ("unreadable", GOOD | {"signature": "?"}, 0),
        ("unreadable", GOOD | {"description": "x" * 200_000}, 0),
        ("unreadable", {}, 0),
    ],
)
def test_what_its_owner_has_not_signed_is_refused_by_name(code: str, given: dict[str, Any], after_s: float) -> None:
    with pytest.raises(PeerError) as refusal:
        refuse_expired(read_entry(given, NOW + after_s), NOW + after_s)
    assert refusal.value.code == code, refusal.value
