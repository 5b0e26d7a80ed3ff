"""Tests that payloads survive encoding, and that malformed ones raise only PeerError("DECODE_FAILED").

The three kinds of payload are offers, answers and fragments. An answer holds the update as quantised *levels*, and
copies of any *lost* blocks, which the offer has asked to replace. A *body* is an encoded payload.

Hypothesis prints the bytes of a failing example. The other tests have their random seed in the test id or in the code.
"""

import dataclasses
import struct
from collections.abc import Callable
from typing import Any

import lz4.block
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.codec.answer import Answer, Copies, decode_answer, encode_answer
from gossip.codec.body import LZ4_FLAG, Encoded, Part, Reader, join
from gossip.codec.difference import FLOAT32_BITS, encode_difference
from gossip.codec.fragment import (
    BLOCKS_MAX,
    BLOCKS_MIN,
    Fragment,
    decode_fragment,
    encode_fragment,
    fragment_count,
    fragment_span,
)
from gossip.codec.momentum import Momentum
from gossip.codec.offer import (
    BITS,
    MODEL_BLOCKS_MAX,
    REQUESTED_COPIES_MAX,
    Offer,
    OfferRecord,
    decode_offer,
    encode_offer,
    offer_blocks_max,
)
from gossip.errors import PeerError
from gossip.kernels.blocks import BLOCK
from gossip.kernels.momentum import BLOCK_BYTES
from gossip.kernels.ranges import RANGE_CODE_MAX
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX

SEEDS = range(5)
MODEL_BLOCKS = 21


def random_offer(
    rng: np.random.Generator, n_blocks: int = MODEL_BLOCKS, offered: int | None = None, bits: int = 4
) -> Offer:
    n = offered or int(rng.integers(1, n_blocks + 1))
    return Offer(
        blocks=np.sort(rng.choice(n_blocks, n, replace=False)).astype(np.int32),
        range_codes=rng.integers(1, RANGE_CODE_MAX + 1, n).astype(np.uint8),
        checks=rng.integers(0, 2**16, n).astype(np.uint16),
        symbols=rng.integers(0, 2**bits, n * BLOCK).astype(np.uint8),
        bits=bits,
    )


def random_answer(
    rng: np.random.Generator, n: int = 9, zero_share: float = 0.69, failed_share: float = 0.2, bits: int = 4
) -> Answer:
    failed = rng.uniform(size=n) < failed_share
    level_max = 2 ** (bits - 1) - 1
    levels = (
        rng.integers(-level_max, level_max + 1, (n, BLOCK))
        * (rng.uniform(size=(n, BLOCK)) > zero_share)
        * ~failed[:, None]
    )
    codes = rng.integers(1, RANGE_CODE_MAX + 1, n).astype(np.uint8)
    return Answer(codes, failed, levels.astype(np.int8).ravel(), bits=bits)


def offered(n: int = 9, with_momentum: bool = False, lost: int = 0, bits: int = 4) -> OfferRecord:
    """Return the record of an offer of n blocks, of which the first `lost` request the peer's values."""
    codes = np.where(np.arange(n) < lost, 0, 100).astype(np.uint8)
    return OfferRecord(np.arange(n, dtype=np.int32), codes, bits, with_momentum)


def random_momentum(rng: np.random.Generator, n: int) -> Momentum:
    planes = rng.integers(0, 256, (2, n * BLOCK_BYTES)).astype(np.uint8)
    return Momentum(int(rng.integers(2**63)), rng.integers(0, RANGE_CODE_MAX + 1, n).astype(np.uint8), *planes)


def with_momentum(rng: np.random.Generator, message: Any, n: int) -> Any:
    """Return the offer or answer with random momentum for n blocks."""
    return dataclasses.replace(message, momentum=random_momentum(rng, n))


def random_fragment(rng: np.random.Generator, n_blocks: int = MODEL_BLOCKS, index: int = 0) -> Fragment:
    first, n = fragment_span(n_blocks, index)
    peaks = rng.uniform(0, 5, (2, n)).astype(np.float32)
    levels = rng.integers(-127, 128, (2, n * BLOCK)).astype(np.int8)
    codes = rng.integers(0, RANGE_CODE_MAX + 1, n).astype(np.uint8)
    return Fragment(first, codes, peaks[0], levels[0], peaks[1], levels[1])


def valid_bodies(seed: int) -> list[tuple[bytes, Callable[[bytes], Any]]]:
    """Return a valid body of every kind, each with its decoding function."""
    rng = np.random.default_rng(seed)
    offer = with_momentum(rng, random_offer(rng, offered=9), 9)
    answer = random_answer(rng)
    answer = with_momentum(rng, answer, int((~answer.failed).sum()))
    return [
        (encode_offer(random_offer(rng), MODEL_BLOCKS).body, lambda body: decode_offer(body, MODEL_BLOCKS)),
        (encode_answer(random_answer(rng)).body, lambda body: decode_answer(body, offered())),
        (encode_fragment(random_fragment(rng)).body, lambda body: decode_fragment(body, MODEL_BLOCKS, 0)),
        (encode_offer(offer, MODEL_BLOCKS).body, lambda body: decode_offer(body, MODEL_BLOCKS)),
        (encode_answer(answer).body, lambda body: decode_answer(body, offered(with_momentum=True))),
    ]


def assert_equal(left: Any, right: Any) -> None:
    for field in dataclasses.fields(left):
        a, b = getattr(left, field.name), getattr(right, field.name)
        if dataclasses.is_dataclass(a):
            assert_equal(a, b)
            continue
        assert np.array_equal(a, b), field.name
        assert np.asarray(a).dtype == np.asarray(b).dtype, field.name


def assert_decodes_or_rejects(decode: Callable[[bytes], Any], body: bytes) -> None:
    try:
        decode(body)
    except PeerError as error:
        assert error.code == "DECODE_FAILED"


# -- Round trips -------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("bits", BITS)
def test_offer_round_trip(seed: int, bits: int) -> None:
    offer = random_offer(np.random.default_rng(seed), bits=bits)
    encoded = encode_offer(offer, MODEL_BLOCKS)
    decoded = decode_offer(encoded.body, MODEL_BLOCKS)
    assert_equal(decoded, offer)
    assert len(encoded.body) == sum(4 + part.wire_bytes for part in encoded.parts)
    for array in (decoded.blocks, decoded.range_codes, decoded.checks, decoded.symbols):
        assert array.flags.writeable and array.flags.c_contiguous


@pytest.mark.parametrize("failed_share", [0.0, 0.3, 1.0])
@pytest.mark.parametrize("zero_share", [0.0, 0.69, 1.0])
@pytest.mark.parametrize("bits", BITS)
def test_answer_round_trip(zero_share: float, failed_share: float, bits: int) -> None:
    answer = random_answer(np.random.default_rng(1), zero_share=zero_share, failed_share=failed_share, bits=bits)
    assert_equal(decode_answer(encode_answer(answer).body, offered(bits=bits)), answer)


def test_momentum_round_trip() -> None:
    rng = np.random.default_rng(1)
    offer = with_momentum(rng, random_offer(rng, offered=5), 5)
    assert_equal(decode_offer(encode_offer(offer, MODEL_BLOCKS).body, MODEL_BLOCKS), offer)
    answer = random_answer(rng, n=9, failed_share=0.3)
    answer = with_momentum(rng, answer, int((~answer.failed).sum()))
    assert_equal(decode_answer(encode_answer(answer).body, offered(with_momentum=True)), answer)


def test_copies_of_lost_blocks_round_trip() -> None:
    rng = np.random.default_rng(3)
    answer = random_answer(rng, n=9, failed_share=0.3)
    peaks, levels = rng.uniform(0, 5, 2).astype(np.float32), rng.integers(-127, 128, 2 * BLOCK).astype(np.int8)
    answer = dataclasses.replace(answer, copies=Copies(peaks, levels))
    answer = with_momentum(rng, answer, int((~answer.failed).sum()))
    assert_equal(decode_answer(encode_answer(answer).body, offered(with_momentum=True, lost=2)), answer)
    for wrong_count in (0, 1, 3):
        with pytest.raises(PeerError):
            decode_answer(encode_answer(answer).body, offered(with_momentum=True, lost=wrong_count))


def test_offer_requesting_too_many_lost_blocks_is_refused() -> None:
    """Sending a copy of a block costs the peer four times as many bytes as averaging it, so requests are limited."""
    n = REQUESTED_COPIES_MAX + 1
    offer = random_offer(np.random.default_rng(1), n, offered=n)
    offer.range_codes[:] = 0
    with pytest.raises(PeerError, match=f"{n} block copies requested, expected at most {REQUESTED_COPIES_MAX}"):
        decode_offer(encode_offer(offer, n).body, n)


def test_answer_may_omit_requested_momentum() -> None:
    """A peer that decoded nothing, or has no momentum, sends none. Its update is still valid."""
    for failed_share in (0.2, 1.0):
        answer = random_answer(np.random.default_rng(2), failed_share=failed_share)
        assert_equal(decode_answer(encode_answer(answer).body, offered(with_momentum=True)), answer)


@pytest.mark.parametrize("index", [0, 1, 2])
def test_fragment_round_trip(index: int) -> None:
    n_blocks = 2 * BLOCKS_MIN + 3
    fragment = random_fragment(np.random.default_rng(index), n_blocks, index)
    assert fragment_count(n_blocks) == 3
    assert fragment.count == (BLOCKS_MIN, BLOCKS_MIN, 3)[index]
    assert_equal(decode_fragment(encode_fragment(fragment).body, n_blocks, index), fragment)


@pytest.mark.parametrize(
    ("n_blocks", "count"),
    [(1, 1), (398, 13), (64 * 256, 64), (1 << 17, 512), (1 << 19, 1_024), (MODEL_BLOCKS_MAX, 1_049)],
)
def test_fragments_cover_the_model_within_the_size_limit(n_blocks: int, count: int) -> None:
    """Fragments must be small, because a liveness probe may queue behind one.

    A small model's fragment takes half a second at 256 kbit/s.
    """
    assert fragment_count(n_blocks) == count
    spans = [fragment_span(n_blocks, index) for index in range(count)]
    assert sum(size for _, size in spans) == n_blocks and max(size for _, size in spans) <= BLOCKS_MAX


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("has_momentum", [False, True])
def test_largest_offer_and_answer_fit_into_a_body(bits: int, has_momentum: bool) -> None:
    n = offer_blocks_max(bits, has_momentum)
    rng = np.random.default_rng(1)
    offer = random_offer(rng, MODEL_BLOCKS_MAX, n, bits)
    answer = random_answer(rng, n, zero_share=0, failed_share=0, bits=bits)
    if has_momentum:
        offer, answer = with_momentum(rng, offer, n), with_momentum(rng, answer, n)
    assert len(encode_offer(offer, MODEL_BLOCKS_MAX).body) <= BODY_BYTES_MAX
    assert len(encode_answer(answer).body) <= BODY_BYTES_MAX


def test_the_largest_fragment_fits_into_a_body() -> None:
    fragment = random_fragment(np.random.default_rng(1), BLOCKS_MAX)
    assert len(encode_fragment(fragment).body) <= BODY_BYTES_MAX
    unrounded = np.random.default_rng(1).standard_normal((BLOCKS_MAX, BLOCK), np.float32)
    assert len(encode_difference(unrounded, FLOAT32_BITS, False).body) <= BODY_BYTES_MAX


def test_answer_bit_planes_are_compressed_and_sizes_reported() -> None:
    encoded = encode_answer(random_answer(np.random.default_rng(1), n=100, zero_share=0.95))
    parts = {part.kind: part for part in encoded.parts}
    for bit in range(3):
        assert parts[f"plane_{bit}"].wire_bytes < parts[f"plane_{bit}"].raw_bytes
    assert parts["signs"].wire_bytes == parts["signs"].raw_bytes


# -- Malformed payloads ------------------------------------------------------------------------------


@settings(max_examples=60)
@given(st.binary(max_size=600))
def test_random_bytes_are_refused(noise: bytes) -> None:
    for _, decode in valid_bodies(0):
        with pytest.raises(PeerError, match="DECODE_FAILED"):
            decode(noise)


@pytest.mark.parametrize("kind", range(5))
def test_truncated_or_extended_body_is_refused(kind: int) -> None:
    body, decode = valid_bodies(1)[kind]
    for length in [*range(40), *range(40, len(body), 37), len(body) - 1]:
        with pytest.raises(PeerError, match="DECODE_FAILED"):
            decode(body[:length])
    with pytest.raises(PeerError, match=r"after the last part|(momentum_key|square_means): the body ends before it"):
        decode(body + b"\0")


@pytest.mark.slow
@settings(max_examples=150)
@given(st.integers(0, 4), st.lists(st.tuples(st.integers(0, 2**31), st.integers(0, 255)), min_size=1, max_size=4))
def test_changed_bytes_are_read_or_refused_but_never_crash(kind: int, changes: list[tuple[int, int]]) -> None:
    body, decode = valid_bodies(2)[kind]
    changed = bytearray(body)
    for offset, value in changes:
        changed[offset % len(body)] = value
    assert_decodes_or_rejects(decode, bytes(changed))


@settings(max_examples=100)
@given(st.lists(st.tuples(st.booleans(), st.binary(max_size=40)), max_size=6))
def test_random_parts_with_valid_framing_never_crash(parts: list[tuple[bool, bytes]]) -> None:
    """Valid lengths and flags let random contents reach lz4 and the array decoders."""
    body = b"".join(struct.pack("<I", len(p) | (LZ4_FLAG if is_lz4 else 0)) + p for is_lz4, p in parts)
    for _, decode in valid_bodies(3):
        assert_decodes_or_rejects(decode, body)


def test_decompression_bomb_is_refused() -> None:
    bomb = lz4.block.compress(bytes(100_000_000), store_size=False)
    framed = struct.pack("<I", len(bomb) | LZ4_FLAG) + bomb
    for _, decode in valid_bodies(4):
        with pytest.raises(PeerError, match="DECODE_FAILED"):
            decode(framed)
    with pytest.raises(PeerError, match="not lz4 of 1000000 bytes"):
        Reader(framed).take("bomb", 1_000_000)


def test_a_body_above_the_limit_is_refused_unread() -> None:
    with pytest.raises(PeerError, match="expected at most 1048576"):
        Reader(bytes(BODY_BYTES_MAX + 1))


def replace_part(encoded: Encoded, body: bytes, kind: str, raw: bytes) -> bytes:
    """Return the body with one part replaced by these raw bytes."""
    out = b""
    offset = 0
    for part in encoded.parts:
        stored = body[offset : offset + 4 + part.wire_bytes]
        out += join(Part(kind, raw, is_incompressible=True)).body if part.kind == kind else stored
        offset += 4 + part.wire_bytes
    return out


@pytest.mark.parametrize(
    ("kind", "raw", "error_text"),
    [
        ("block_bitmap", bytes(3), "0 blocks offered"),
        ("block_bitmap", b"\xff\xff\xff", "beyond the 21 expected"),
        ("block_bitmap", b"\x1f\0\0", "ranges: 4 raw bytes, expected 5"),
        ("ranges", b"\x01\x01\x01\xc9", "codes 1..201"),
    ],
)
def test_offer_with_a_malformed_part_is_refused(kind: str, raw: bytes, error_text: str) -> None:
    encoded = encode_offer(random_offer(np.random.default_rng(5), offered=4), MODEL_BLOCKS)
    with pytest.raises(PeerError, match=error_text):
        decode_offer(replace_part(encoded, encoded.body, kind, raw), MODEL_BLOCKS)


@pytest.mark.parametrize(
    ("kind", "raw", "error_text"),
    [
        ("momentum_key", bytes(7), "momentum_key: 7 raw bytes, expected 8"),
        ("momentum_scales", b"\x00\x00\x00\xc9", "momentum_scales: codes 0..201"),
        ("momentum_scales", bytes(5), "momentum_scales: 5 raw bytes, expected 4"),
        ("momentum_signs", bytes(4 * BLOCK_BYTES - 1), "momentum_signs: 127 raw bytes, expected 128"),
        ("momentum_outer", bytes(4 * BLOCK_BYTES + 1), "momentum_outer: 129 raw bytes, expected 128"),
    ],
)
def test_malformed_momentum_is_refused(kind: str, raw: bytes, error_text: str) -> None:
    rng = np.random.default_rng(5)
    encoded = encode_offer(with_momentum(rng, random_offer(rng, offered=4), 4), MODEL_BLOCKS)
    with pytest.raises(PeerError, match=error_text):
        decode_offer(replace_part(encoded, encoded.body, kind, raw), MODEL_BLOCKS)


def test_unrequested_momentum_is_refused() -> None:
    rng = np.random.default_rng(6)
    body = encode_answer(with_momentum(rng, random_answer(rng, n=9, failed_share=0), 9)).body
    with pytest.raises(PeerError, match="after the last part"):
        decode_answer(body, offered())
    all_blocks_failed_body = encode_answer(with_momentum(rng, random_answer(rng, n=9, failed_share=1), 0)).body
    with pytest.raises(PeerError, match="after the last part"):
        decode_answer(all_blocks_failed_body, offered(with_momentum=True))


def test_offer_of_too_many_blocks_is_refused_before_its_arrays_are_read() -> None:
    n_blocks = 8 * (offer_blocks_max(BITS[0], False) // 8 + 1)
    with pytest.raises(PeerError, match="blocks offered, expected 1 to"):
        decode_offer(join(Part("block_bitmap", b"\xff" * (n_blocks // 8))).body, n_blocks)


def test_answer_needs_one_sign_per_nonzero_level() -> None:
    answer = random_answer(np.random.default_rng(6), n=1, failed_share=0)
    count = int(np.count_nonzero(answer.levels))
    encoded = encode_answer(answer)
    for signs in (bytes(count // 8 + 2), bytes(count // 8 - 1)):
        with pytest.raises(PeerError, match="signs"):
            decode_answer(replace_part(encoded, encoded.body, "signs", signs), offered(1))
    assert count % 8, "the next check needs unused bits"
    with pytest.raises(PeerError, match="beyond the"):
        decode_answer(replace_part(encoded, encoded.body, "signs", b"\xff" * (count // 8 + 1)), offered(1))


@pytest.mark.parametrize("peak", [np.nan, np.inf, -1.0, 2.0**21])
def test_fragment_with_invalid_peak_is_refused(peak: float) -> None:
    fragment = random_fragment(np.random.default_rng(7))
    fragment.momentum_peaks[3] = peak
    with pytest.raises(PeerError, match="momentum: a peak outside"):
        decode_fragment(encode_fragment(fragment).body, MODEL_BLOCKS, 0)


def test_a_fragment_beyond_the_model_is_refused() -> None:
    body = encode_fragment(random_fragment(np.random.default_rng(8))).body
    for index in (-1, 1):
        with pytest.raises(PeerError, match="of 1"):
            decode_fragment(body, MODEL_BLOCKS, index)
