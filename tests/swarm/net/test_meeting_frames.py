"""Tests the parsers and rate limits of a meeting point (a rendezvous and relay server).

The parsers get seeded random input, and the rate limits run in virtual time. An opening is the start of a relay
connection, which carries a one-time token.
"""

import ipaddress
import random
import struct
from collections.abc import Iterator

import pytest

from gossip.errors import PeerError
from gossip.swarm.net.meeting import frames
from gossip.swarm.net.meeting.limits import DAY_S, Rate, RateLimiter
from gossip.swarm.net.meeting.opening import FIRST_BYTES, PreambleReader, relay_preamble
from gossip.swarm.net.meeting.proof import prove
from gossip.swarm.net.meeting.relay import DailyBudget

CASES = 1_000


def random_frames(rng: random.Random) -> list[frames.Frame]:
    kinds = rng.choices(list(frames._LAYOUTS.items()), k=rng.randint(1, 5))
    return [kind(*struct.unpack(layout.format, rng.randbytes(layout.size))) for kind, (_, layout) in kinds]


def split_randomly(data: bytes, rng: random.Random) -> Iterator[bytes]:
    while data:
        size = rng.choice((1, 2, rng.randint(1, 200)))
        yield data[:size]
        data = data[size:]


def corrupt(data: bytes, rng: random.Random) -> bytes:
    for _ in range(rng.randint(1, 3)):
        position = rng.choice((0, 1, rng.randint(0, len(data))))
        data = data[:position] + rng.randbytes(rng.randint(0, 3)) + data[position + rng.randint(0, 3) :]
    return data


def parse(parts: list[bytes]) -> tuple[list[frames.Frame], str]:
    """Feed `parts` to a parser. Return the frames, and the error code that ended the stream or ""."""
    parser = frames.Parser()
    parsed_frames = list[frames.Frame]()
    try:
        for part in parts:
            parsed_frames.extend(parser.feed(part))
            assert len(parser._unread) < 2 + frames.BODY_BYTES_MAX
    except PeerError as error:
        return parsed_frames, error.code
    return parsed_frames, ""


def test_frames_round_trip_with_any_stream_split() -> None:
    for seed in range(CASES):
        rng = random.Random(seed)
        sent_frames = random_frames(rng)
        assert parse(list(split_randomly(b"".join(map(frames.encode, sent_frames)), rng))) == (sent_frames, ""), seed


def test_corrupt_stream_gives_same_result_with_any_split() -> None:
    codes = set()
    for seed in range(CASES):
        rng = random.Random(seed)
        data = corrupt(b"".join(map(frames.encode, random_frames(rng))), rng)
        unsplit_result = parse([data])
        assert parse(list(split_randomly(data, rng))) == unsplit_result, seed
        codes.add(unsplit_result[1])
    assert codes == {"", "MALFORMED", "OVERSIZED"}


def test_parser_ignores_bytes_appended_to_frame() -> None:
    # A Refusal frame (0x87) whose 8-byte body ends in the unknown bytes "new", then a KeepAlive frame (0x8a).
    assert parse([b"\x87\x08\x00\x00\x00\x07\x01new\x8a\x00"]) == ([frames.Refusal(7, 1), frames.KeepAlive()], "")


def test_opening_reader_extracts_token_or_raises() -> None:
    assert not set(FIRST_BYTES) & set(frames._BY_KIND)
    codes = set()
    for seed in range(CASES):
        rng = random.Random(seed)
        token = rng.randbytes(frames.TOKEN_BYTES)
        signature = b"\xff" + rng.randbytes(9)
        data = b"".join(rng.sample([relay_preamble(token.hex()), signature], 2))
        reader = PreambleReader()
        assert (b"".join(map(reader.feed, split_randomly(data, rng))), reader.buffered) == (token, signature), seed
        try:
            parsed_token = b"".join(
                map(PreambleReader().feed, split_randomly(corrupt(data, rng) * rng.randint(1, 4), rng))
            )
        except PeerError as error:
            codes.add(error.code)
        else:
            assert len(parsed_token) in (0, frames.TOKEN_BYTES), seed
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
def test_unpack_address_rejects_undialable_addresses(ip: str, port: int, address: str) -> None:
    assert frames.unpack_address(frames.pack_address(ipaddress.ip_address(ip), port)) == address


def test_prove_rejects_small_order_key() -> None:
    with pytest.raises(PeerError):
        prove(bytes(range(32)), bytes(32))


def test_rate_limiter_refills_up_to_burst() -> None:
    limiter = RateLimiter(Rate(per_s=2, burst=3), now=0.0)
    assert [sum(limiter.take(now) for _ in range(9)) for now in (0.0, 1.0, 100.0)] == [3, 2, 3]


def test_daily_budget_resets_after_one_day() -> None:
    budget = DailyBudget(100, now=5.0)
    budget.spend(100)
    assert [budget.is_used_up(now) for now in (6.0, DAY_S + 4, DAY_S + 5)] == [True, True, False]
