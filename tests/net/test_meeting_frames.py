"""Tests a meeting point's parsers with seeded random input, and its rate limits in virtual time."""

from __future__ import annotations

import ipaddress
import random
import struct
from collections.abc import Iterator

import pytest

from gossip.errors import PeerError
from gossip.net.meeting import frames
from gossip.net.meeting.limits import DAY_S, Allowance, Rate
from gossip.net.meeting.opening import FIRST_BYTES, OpeningReader, relay_opening
from gossip.net.meeting.proof import prove
from gossip.net.meeting.relay import DailyBudget

CASES = 1_000


def random_frames(draw: random.Random) -> list[frames.Frame]:
    kinds = draw.choices(list(frames._LAYOUTS.items()), k=draw.randint(1, 5))
    return [kind(*struct.unpack(layout.format, draw.randbytes(layout.size))) for kind, (_, layout) in kinds]


def pieces(data: bytes, draw: random.Random) -> Iterator[bytes]:
    while data:
        size = draw.choice((1, 2, draw.randint(1, 200)))
        yield data[:size]
        data = data[size:]


def damaged(data: bytes, draw: random.Random) -> bytes:
    for _ in range(draw.randint(1, 3)):
        at = draw.choice((0, 1, draw.randint(0, len(data))))
        data = data[:at] + draw.randbytes(draw.randint(0, 3)) + data[at + draw.randint(0, 3) :]
    return data


def parsed(parts: list[bytes]) -> tuple[list[frames.Frame], str]:
    """Feed `parts` to a parser. Return the frames, and the error code that ended the stream or ""."""
    parser, found = frames.Parser(), list[frames.Frame]()
    try:
        for part in parts:
            found.extend(parser.feed(part))
            assert len(parser._unread) < 2 + frames.BODY_BYTES_MAX
    except PeerError as error:
        return found, error.code
    return found, ""


def test_frames_arrive_as_sent_however_the_stream_is_cut() -> None:
    for seed in range(CASES):
        draw = random.Random(seed)
        sent = random_frames(draw)
        assert parsed(list(pieces(b"".join(map(frames.encode, sent)), draw))) == (sent, ""), seed


def test_a_damaged_stream_ends_in_a_known_error_however_it_is_cut() -> None:
    codes = set()
    for seed in range(CASES):
        draw = random.Random(seed)
        data = damaged(b"".join(map(frames.encode, random_frames(draw))), draw)
        whole = parsed([data])
        assert parsed(list(pieces(data, draw))) == whole, seed
        codes.add(whole[1])
    assert codes == {"", "MALFORMED", "OVERSIZED"}


def test_a_later_version_may_append_to_a_frame() -> None:
    assert parsed([b"\x87\x08\x00\x00\x00\x07\x01new\x8a\x00"]) == ([frames.Refusal(7, 1), frames.KeepAlive()], "")


def test_a_token_is_cut_out_of_a_relay_connection_or_refused() -> None:
    assert not set(FIRST_BYTES) & set(frames._BY_KIND)
    codes = set()
    for seed in range(CASES):
        draw = random.Random(seed)
        token, signature = draw.randbytes(frames.TOKEN_BYTES), b"\xff" + draw.randbytes(9)
        data = b"".join(draw.sample([relay_opening(token.hex()), signature], 2))
        reader = OpeningReader()
        assert (b"".join(map(reader.feed, pieces(data, draw))), reader.held) == (token, signature), seed
        try:
            found = b"".join(map(OpeningReader().feed, pieces(damaged(data, draw) * draw.randint(1, 4), draw)))
        except PeerError as error:
            codes.add(error.code)
        else:
            assert len(found) in (0, frames.TOKEN_BYTES), seed
    assert codes == {"MALFORMED", "OVERSIZED"}


@pytest.mark.parametrize(
    ("ip", "port", "address"),
    [
        ("192.0.2.7", 7700, "192.0.2.7:7700"),
        ("2001:db8::7", 1, "[2001:db8::7]:1"),
        ("192.0.2.7", 0, ""),
        ("0.0.0.0", 7700, ""),
        ("ff02::1", 7700, ""),
    ],
)
def test_a_place_is_an_address_that_can_be_dialed_or_none(ip: str, port: int, address: str) -> None:
    assert frames.address_of(frames.place_of(ipaddress.ip_address(ip), port)) == address


def test_a_node_proves_nothing_to_a_key_of_small_order() -> None:
    with pytest.raises(PeerError):
        prove(bytes(range(32)), bytes(32))


def test_an_allowance_refills_up_to_its_burst() -> None:
    allowance = Allowance(Rate(2, 3), now=0.0)
    assert [sum(allowance.take(now) for _ in range(9)) for now in (0.0, 1.0, 100.0)] == [3, 2, 3]


def test_the_relay_gets_new_bytes_each_day() -> None:
    budget = DailyBudget(100, now=5.0)
    budget.spend(100)
    assert [budget.is_used_up(now) for now in (6.0, DAY_S + 4, DAY_S + 5)] == [True, True, False]
