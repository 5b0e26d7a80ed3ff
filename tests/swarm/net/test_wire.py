"""Tests that decoding a peer's bytes either returns a message or raises PeerError."""

import random

import msgpack
import pytest
from drawn_messages import all_messages
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import PeerError
from gossip.swarm.net import wire
from gossip.swarm.protocol.interface import messages as msg

SPEC_HASH = b"the-spec"

FULL_UPDATE = msg.Update(
    b"k" * 32,
    "192.168.100.200:47700",
    3,
    msg.State.ALIVE,
    msg.Status(
        sequence=9_999,
        phase=msg.Phase.TRAINING,
        step=123_456,
        samples=3_950_592,
        samples_per_s=31_234.5,
        loss=0.1234,
        accuracy=0.97,
        links=16,
        bytes_sent=10**9,
        bytes_received=10**9,
    ),
)


@pytest.mark.slow
@given(all_messages)
def test_message_round_trip(message: msg.Message) -> None:
    """The sender and the receiver must also count the message under the same kind of traffic."""
    frame = wire.encode_message(message)
    assert wire.decode_message(frame) == message
    assert wire.kind_of_frames((frame,)) == wire.kind_of_message(message)


def _decodes_or_is_refused(frame: bytes) -> None:
    try:
        wire.decode_message(frame)
    except PeerError as error:
        assert error.code in ("BAD_VERSION", "TOO_LARGE", "DECODE_FAILED")
        assert len(str(error)) < 400, "what a peer sent must not fill our log"


@pytest.mark.slow
@given(all_messages, st.data())
def test_corrupt_frames_raise_only_peer_error(message: msg.Message, data: st.DataObject) -> None:
    """A frame that is truncated or has a flipped bit either decodes or raises PeerError."""
    frame = wire.encode_message(message)
    _decodes_or_is_refused(frame[: data.draw(st.integers(0, len(frame) - 1))])
    bit = data.draw(st.integers(0, 8 * len(frame) - 1))
    damaged = bytearray(frame)
    damaged[bit // 8] ^= 1 << bit % 8
    _decodes_or_is_refused(bytes(damaged))


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_peer_error(frame: bytes) -> None:
    """An admitted peer may send anything at all."""
    _decodes_or_is_refused(frame)


_json = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.binary(max_size=40) | st.text(),
    lambda inner: st.lists(inner, max_size=12),
    max_leaves=8,
)


@given(st.lists(_json, max_size=5), st.integers(0, 22))
def test_wrong_field_types_raise_only_peer_error(fields: list[object], kind: int) -> None:
    """A hostile program could send a valid version and kind, followed by fields of any type."""
    _decodes_or_is_refused(msgpack.packb([msg.VERSION, kind, *fields]))


def test_nesting_and_sizes_are_bounded_before_parsing() -> None:
    """Without limits, decoding a frame of empty arrays would take about a hundred times its size in memory."""
    _decodes_or_is_refused(b"\x91" * 60_000)  # 60,000 nested msgpack arrays
    _decodes_or_is_refused(msgpack.packb([1, 5, [[]] * 60_000]))
    _decodes_or_is_refused(msgpack.packb([1, 5, {n: n for n in range(9)}]))
    with pytest.raises(PeerError, match="TOO_LARGE"):
        wire.decode_message(bytes(wire.CONTROL_BYTES_MAX + 1))


def test_other_version_raises_bad_version() -> None:
    """A version mismatch must be reported as such, and not as a decoding failure."""
    values = msgpack.unpackb(wire.encode_message(msg.Ping(1)))
    with pytest.raises(PeerError, match="BAD_VERSION"):
        wire.decode_message(msgpack.packb([msg.VERSION + 1, *values[1:]]))


@pytest.mark.parametrize("address", ["\x1b[2J", "a\nb", "\u202e1.2.3.4", "x" * 129])
def test_update_rejects_unprintable_or_overlong_address(address: str) -> None:
    """Addresses are printed, so a peer must not be able to put escape sequences in them."""
    with pytest.raises(ValueError):
        msg.Update(b"k" * 32, address, 0, msg.State.ALIVE, msg.Status())


def test_full_ping_is_small() -> None:
    """Each node sends several pings a second, so each must stay below 1.2 kB."""
    assert len(wire.encode_message(msg.Ping(2**32 - 1, (FULL_UPDATE,) * msg.UPDATES_MAX))) < 1_200


def test_largest_members_reply_fits_a_control_frame() -> None:
    """The reply uses the longest addresses and the largest counts that are allowed."""
    big = msg.COUNT_MAX
    status = msg.Status(
        sequence=big,
        phase=msg.Phase.DONE,
        step=big,
        samples=big,
        samples_per_s=1e11,
        loss=1e300,
        accuracy=0.5,
        links=2**16 - 1,
        bytes_sent=big,
        bytes_received=big,
        swarm_samples=big,
        run_s=1e11,
        wants_end=True,
        members=2**32 - 1,
        command=big,
        speed=63,
        has_second_moments=True,
    )
    update = msg.Update(b"k" * 32, "h" * msg.ADDRESS_CHARS_MAX, 2**32 - 1, msg.State.LEFT, status)
    frame = wire.encode_message(msg.Members((update,) * msg.MEMBERS_MAX))
    assert len(frame) == 64_294 <= wire.CONTROL_BYTES_MAX
    assert len(wire.decode_message(frame).updates) == msg.MEMBERS_MAX  # type: ignore[union-attr]


def test_header_round_trip() -> None:
    """Every payload is preceded by a 34-byte header."""
    header = msg.Header(msg.PayloadKind.ANSWER, incarnation=7, number=2**32 - 1, step=10**12, sent_at=2**32 - 2, lag=77)
    frame = wire.encode_header(header, SPEC_HASH)
    assert len(frame) == 34
    assert wire.decode_header(frame, SPEC_HASH) == header


def test_header_of_a_fragment_carries_the_donors_progress() -> None:
    header = msg.Header(msg.PayloadKind.FRAGMENT, incarnation=7, number=3, step=9, progress=1234.5)
    frame = wire.encode_header(header, SPEC_HASH)
    assert wire.decode_header(frame, SPEC_HASH) == header
    for damaged in (frame[:-1], frame[:-8] + b"\xff" * 8):  # cut short, and not a number
        with pytest.raises(PeerError, match="payload header"):
            wire.decode_header(damaged, SPEC_HASH)


def test_invalid_headers_raise_specific_codes() -> None:
    """A wrong version, a wrong experiment hash and a malformed header each raise a different error code."""
    frame = wire.encode_header(msg.Header(msg.PayloadKind.OFFER, incarnation=0, number=1, step=2), SPEC_HASH)
    for damaged, code in (
        (b"\x09" + frame[1:], "BAD_VERSION"),
        (frame[:2] + b"another!" + frame[10:], "BAD_SPEC"),
        (frame[:-1], "DECODE_FAILED"),
        (frame + bytes(msg.HEADER_BYTES_MAX), "DECODE_FAILED"),
        (frame[:-16] + b"\xff" * 8 + frame[-8:], "DECODE_FAILED"),  # a step count that is out of range
    ):
        with pytest.raises(PeerError) as exc_info:
            wire.decode_header(damaged, SPEC_HASH)
        assert exc_info.value.code == code


def test_kind_of_frames_accepts_garbage() -> None:
    """The traffic counter classifies frames before they are validated, so this function must never raise."""
    rng = random.Random(1)
    for _ in range(500):
        frames = [rng.randbytes(rng.randint(0, 5)) for _ in range(rng.randint(1, 2))]
        assert wire.kind_of_frames(frames) in ("membership", "state", "exchange", "mean", "data")
