"""Tests that directory entries are accepted only as their owner signed them."""

from typing import Any

import pytest
from entries import HOUR, KEY, NOW, OTHER_KEY, entry, signed_dict

from gossip.apps.directory.entry import VALID_MAX_S, directory_entry_id, read_entry, refuse_expired
from gossip.errors import PeerError


def test_signed_entry_round_trips() -> None:
    parsed = read_entry(signed_dict(entry()), NOW)
    assert parsed.id == directory_entry_id(KEY.public, "ab" * 8) and parsed.owner == KEY.public
    assert (parsed.title, parsed.memory_bytes, parsed.until) == ("Camera traps", 10**9, None)


VALID_ENTRY = signed_dict(entry())
OTHER_OWNERS_ENTRY = signed_dict(entry(title="Mine"), OTHER_KEY)


@pytest.mark.parametrize(
    ("code", "document", "after_s"),
    [
        ("changed", VALID_ENTRY | {"title": "Buy my coins"}, 0),
        ("changed", VALID_ENTRY | {"needs": VALID_ENTRY["needs"] | {"memory": 1}}, 0),
        ("changed", VALID_ENTRY | {"signature": OTHER_OWNERS_ENTRY["signature"]}, 0),
        ("changed", VALID_ENTRY | {"more": 1}, 0),
        ("forged", OTHER_OWNERS_ENTRY | {"id": VALID_ENTRY["id"]}, 0),
        ("forged", VALID_ENTRY | {"owner": OTHER_KEY.public}, 0),
        ("old", VALID_ENTRY, HOUR),
        ("unreadable", signed_dict(entry(title="\x1b[2J")), 0),
        ("unreadable", signed_dict(entry(expires=NOW + 2 * VALID_MAX_S)), 0),
        ("unreadable", VALID_ENTRY | {"needs": 5}, 0),
        ("unreadable", VALID_ENTRY | {"signature": "?"}, 0),
        ("unreadable", VALID_ENTRY | {"description": "x" * 200_000}, 0),
        ("unreadable", {}, 0),
    ],
)
def test_invalid_entry_is_rejected_with_error_code(code: str, document: dict[str, Any], after_s: float) -> None:
    with pytest.raises(PeerError) as refusal:
        refuse_expired(read_entry(document, NOW + after_s), NOW + after_s)
    assert refusal.value.code == code, refusal.value
