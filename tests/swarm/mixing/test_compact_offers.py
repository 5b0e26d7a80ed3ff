"""Tests the compact encoding of the messages with which two nodes average blocks of 256 parameters.

The first message, the *offer*, holds a *symbol* for each value: the low bits of its nearest lattice point. A compact
offer omits the highest bit of each symbol. The receiver guesses that bit from its own value, and corrects wrong guesses
with the *syndrome* of an error-correcting code. The reply, the *answer*, holds the quantised update (its *levels*) in a
Huffman code.
"""

import zlib

import numpy as np
import pytest

from gossip.codec.answer import decode_answer
from gossip.codec.body import Part, join
from gossip.codec.offer import OfferRecord
from gossip.errors import PeerError
from gossip.kernels import syndromes
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import CODE_OF_ONE
from tests.swarm.mixing.members import Member, NewStore, array_store, pair, total


def restore_blocks(symbols: np.ndarray, own_values: np.ndarray, bits: int) -> tuple[np.ndarray, np.ndarray]:
    """Return masks of the blocks that are restored correctly, and of those that pass their checksum.

    Both arrays are [blocks, BLOCK], in lattice steps.
    """
    count = len(symbols)
    top_bit_value = 2 ** (bits - 1)
    parities = np.empty(count, np.uint32)
    received = symbols.ravel() % np.uint8(top_bit_value)
    checks = np.zeros(count, np.uint16)
    syndromes.compute(symbols.ravel(), bits, parities, checks)
    rows = np.arange(count, dtype=np.int32)
    codes = np.full(count, CODE_OF_ONE, np.uint8)
    syndromes.restore(
        (own_values / top_bit_value).astype(np.float32).ravel(), rows, bits, codes, parities, checks, received
    )
    return (received.reshape(symbols.shape) == symbols).all(1), checks == 0


@pytest.mark.parametrize("bits", [4, 5])
def test_syndromes_correct_the_values_beyond_half_the_range(bits: int) -> None:
    rng = np.random.default_rng(0)
    points = rng.integers(-1000, 1000, (200, BLOCK))
    gaps = rng.normal(0, 2**bits / 12, points.shape)
    assert (np.abs(gaps) > 2**bits / 4).any(1).mean() > 0.4, "these blocks would be misread without correction"
    symbols = (points % 2**bits).astype(np.uint8)
    is_correct, passes_checksum = restore_blocks(symbols, points + gaps, bits)
    assert is_correct.mean() > 0.98 and np.array_equal(is_correct, passes_checksum)


def test_a_block_that_cannot_be_corrected_fails_its_check() -> None:
    rng = np.random.default_rng(1)
    points = rng.integers(-1000, 1000, (500, BLOCK))
    gaps = rng.normal(0, 1, points.shape)
    gaps[:, 7] = 8.0  # a gap of 8 lattice steps leaves the three transmitted bits unchanged
    symbols = (points % 16).astype(np.uint8)
    is_correct, passes_checksum = restore_blocks(symbols, points + gaps, 4)
    assert not is_correct.any() and not passes_checksum.any()


def run_exchanges(members: tuple[Member, Member], **options: object) -> tuple[int, float]:
    """Run 15 steps, each followed by an exchange.

    Returns the size of the last exchange in bytes, and the ratio of the models' squared distance after it to that
    before it.
    """
    i, j = members
    for _ in range(15):
        i.step(0.01)
        j.step(0.01)
        before = total(i, j)
        squared_distance = np.square(i.x - j.x).sum()
        result = i.exchange_with(j, **options)
        assert np.abs(total(i, j) - before).max() < 1e-5
    assert result.offerer.failed == 0
    return len(result.offer) + len(result.answer), float(np.square(i.x - j.x).sum() / squared_distance)


def test_a_compact_exchange_removes_more_distance_for_each_byte(new_store: NewStore) -> None:
    plain_bytes, plain_residual = run_exchanges(pair(new_store, blocks=60))
    compact_bytes, compact_residual = run_exchanges(pair(new_store, blocks=60), is_compact=True)
    assert compact_bytes < 0.82 * plain_bytes
    assert (1 - compact_residual) / compact_bytes > 1.15 * (1 - plain_residual) / plain_bytes


def test_compact_five_bit_offer_is_more_precise_than_plain_four_bit_offer(new_store: NewStore) -> None:
    plain_bytes, plain_residual = run_exchanges(pair(new_store, blocks=60))
    compact_bytes, compact_residual = run_exchanges(pair(new_store, blocks=60), is_compact=True, bits=5)
    assert compact_bytes < 1.15 * plain_bytes and compact_residual < 0.4 * plain_residual


def test_compact_exchange_adds_less_noise_if_most_values_agree() -> None:
    noise = []
    for is_compact in (False, True):
        i, j = pair(array_store, movement=0.0)
        for member in (i, j):
            member.x += np.random.default_rng(member.key[0]).normal(0, 5e-4, i.x.size).astype(np.float32)
            # Compact offers widen the range by sqrt(2). Compensate, so that both cases use the same lattice.
            member.ranges[:] = 0.04 if is_compact else 0.04 * 2**0.5
        i.exchange_with(j, is_compact=is_compact)
        noise.append(np.square(i.x - j.x).sum())
    assert noise[1] < 0.3 * noise[0]


@pytest.mark.parametrize("bits", [3, 8])
def test_three_and_eight_bit_offers_have_no_compact_form(bits: int) -> None:
    assert not pair(array_store)[0].offer(bits=bits, is_compact=True).is_compact


def deflated(levels: bytes) -> bytes:
    return zlib.compress(levels, wbits=-zlib.MAX_WBITS)


@pytest.mark.parametrize(
    ("levels", "reason"),
    [
        (b"\xff" * 9, "not deflate"),
        (deflated(bytes(BLOCK - 1)), "expected exactly 256"),
        (deflated(bytes(10**7)), "expected exactly 256"),
        (deflated(bytes(BLOCK)) + b"x", "expected exactly 256"),
        (deflated(bytes(BLOCK))[:-1], "expected exactly 256"),
        (deflated(bytes([8]) * BLOCK), "expected -7 to 7"),
        (deflated(bytes([128]) * BLOCK), "expected -7 to 7"),
    ],
    ids=["garbage", "too few", "too many", "bytes after them", "cut off", "too high", "too low"],
)
def test_a_malformed_compact_answer_is_refused(levels: bytes, reason: str) -> None:
    offered = OfferRecord(np.zeros(1, np.int32), np.full(1, 100, np.uint8), 4, with_momentum=False, is_compact=True)
    body = join(Part("failed_bitmap", b"\0"), Part("ranges", b"d"), Part("levels", levels, is_incompressible=True)).body
    with pytest.raises(PeerError, match=reason):
        decode_answer(body, offered)
