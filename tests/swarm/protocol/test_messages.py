"""Tests that messages validate their fields on construction, so that invalid messages cannot be sent or received."""

import math

import pytest

from gossip.swarm.protocol.interface import messages as msg

KEY = b"k" * 32
UPDATE = msg.Update(KEY, "x:1", incarnation=0, state=msg.State.ALIVE, status=msg.Status())


@pytest.mark.parametrize(
    "make",
    [
        lambda: msg.Status(phase=9),
        lambda: msg.Status(samples=-1),
        lambda: msg.Status(samples=msg.COUNT_MAX + 1),
        lambda: msg.Status(samples_per_s=math.inf),
        lambda: msg.Status(samples_per_s=math.nan),
        lambda: msg.Status(loss=math.nan),
        lambda: msg.Status(accuracy=1.1),
        lambda: msg.Update(b"short", "x:1", incarnation=0, state=0, status=msg.Status()),
        lambda: msg.Update(KEY, "x" * 129, incarnation=0, state=0, status=msg.Status()),
        lambda: msg.Update(KEY, "bell\a", incarnation=0, state=0, status=msg.Status()),
        lambda: msg.Update(KEY, "x:1", 2**32, state=0, status=msg.Status()),
        lambda: msg.Update(KEY, "x:1", incarnation=0, state=4, status=msg.Status()),
        lambda: msg.Ping(-1),
        lambda: msg.Ack(2**32),
        lambda: msg.Ping(number=1, updates=(UPDATE,) * (msg.UPDATES_MAX + 1)),
        lambda: msg.News((UPDATE,) * (msg.UPDATES_MAX + 1)),
        lambda: msg.Members((UPDATE,) * (msg.MEMBERS_MAX + 1)),
        lambda: msg.PingRequest(number=1, target=b"short"),
        lambda: msg.FragmentRequest(2**20),
        lambda: msg.FragmentRequest(index=0, start=bytes(9)),
        lambda: msg.Refusal(kind=9, number=1, code="BUSY"),
        lambda: msg.Refusal(kind=1, number=1, code="x" * 33),
        lambda: msg.Refusal(kind=1, number=1, code="\x1b[2J"),
        lambda: msg.Thanks("x" * (msg.NAME_CHARS_MAX + 1), ()),
        lambda: msg.Thanks("Anna\x1b[2J", ()),
        # U+202E reverses the text direction, so this name would be displayed as "Anna".
        lambda: msg.Thanks("", ((KEY, "\u202eannA", 1, 1, 1),)),
        lambda: msg.Thanks("", ((KEY, "", 1, -1, 1),)),
        lambda: msg.Thanks("", ((KEY, "", 1, 1, 1),) * (msg.CONTRIBUTORS_MAX + 1)),
        lambda: msg.Header(msg.PayloadKind.OFFER, incarnation=0, number=2**32, step=0),
        lambda: msg.Header(msg.PayloadKind.OFFER, incarnation=0, number=0, step=-1),
        lambda: msg.Header(msg.PayloadKind.OFFER, incarnation=0, number=0, step=0, sent_at=2**32),
        lambda: msg.Header(msg.PayloadKind.OFFER, incarnation=0, number=0, step=0, sent_at=0, lag=-1),
    ],
)
def test_message_with_out_of_range_field_raises(make) -> None:  # type: ignore[no-untyped-def]
    """An unchecked value from a peer could exhaust memory, distort a deadline or inject a terminal escape."""
    with pytest.raises(ValueError):
        make()


def test_states_are_ordered_by_precedence() -> None:
    """If two reports about a member have the same version number (incarnation), the higher state wins."""
    assert msg.State.ALIVE < msg.State.SUSPECT < msg.State.DEAD < msg.State.LEFT
