"""Tests the exchange kernels against NumPy references and their documented guarantees, at several bit widths.

A failing case is replayed by its id, which holds the seed: pytest "tests/kernels/...::test_name[4-seed]".

`x` holds the sender's parameters, and `y` those of the partner (the responder).

Values are rounded to multiples of a step s. The low bits of each integer (the symbol) are sent, and the high bits (the
wraps) are inferred. A code is a range encoded as one byte. Levels are the update in units of s / 2, and `ref` holds the
parameters after the last exchange.
"""

import itertools

import numpy as np
import pytest

from gossip.kernels import exchange, ranges
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.kernels.exchange import CHECK_WEIGHTS
from gossip.kernels.ranges import RANGE_CODE_MAX, RANGES

SEEDS = range(8)
for_each_bit_width = pytest.mark.parametrize("bits", [3, 4, 8])


def random_pair(seed: int, n_blocks: int = 6) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return two nodes' parameters, and ranges that fit most blocks but are too narrow for some."""
    rng = np.random.default_rng(seed)
    scale = np.repeat(np.exp2(rng.uniform(-12, 4, n_blocks)), BLOCK)
    x = (scale * rng.normal(size=scale.size)).astype(np.float32)
    gap = scale * rng.standard_t(4, scale.size) * np.exp2(rng.uniform(-8, -1))
    ranges = np.sqrt(np.mean(gap.reshape(-1, BLOCK) ** 2, 1)) * np.exp2(rng.uniform(1, 5, n_blocks))
    return x, (x + gap).astype(np.float32), ranges.astype(np.float32)


def encode(x: np.ndarray, block_ranges: np.ndarray, blocks: np.ndarray, bits: int = 4) -> tuple[np.ndarray, ...]:
    codes, checks = np.empty(blocks.size, np.uint8), np.empty(blocks.size, np.uint16)
    symbols = np.empty(blocks.size * BLOCK, np.uint8)
    exchange.encode(x, blocks, block_ranges, bits, blocks, codes, checks, symbols)
    return codes, checks, symbols


def answer(y, ref, block_ranges, median, blocks, codes, checks, symbols, bits=4, is_pinned=None):
    """Run `exchange.answer`. The last result is its totals, starting with the counts of failed and refused blocks."""
    levels, failed = np.empty(blocks.size * BLOCK, np.int8), np.empty(blocks.size, np.bool_)
    answer_codes = np.empty(blocks.size, np.uint8)
    sums = exchange.answer(
        y, ref, blocks, block_ranges, median, bits, blocks, codes, checks, symbols,
        np.zeros(blocks.size, np.bool_) if is_pinned is None else is_pinned, levels, answer_codes, failed,
    )  # fmt: skip
    return levels, answer_codes, failed, sums


def step_sizes(codes: np.ndarray, bits: int) -> np.ndarray:
    return RANGES[codes][:, None] / 2 ** (bits - 1)


def reference_checksum(wraps: np.ndarray) -> np.ndarray:
    """Compute the checksums of int64[n, BLOCK] with Python's unbounded integers."""
    weights = [int(w) for w in CHECK_WEIGHTS]
    return np.array([sum(w * int(t) for w, t in zip(weights, row, strict=True)) >> 16 & 0xFFFF for row in wraps])


def reference_encode(x: np.ndarray, codes: np.ndarray, bits: int) -> tuple[np.ndarray, np.ndarray]:
    k = np.floor(x.reshape(-1, BLOCK) * (1 / step_sizes(codes, bits)) + 0.5).astype(np.int64)
    return k, reference_checksum(k >> bits)


def reference_decode(y: np.ndarray, codes: np.ndarray, symbols: np.ndarray, bits: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the lattice integers that the responder decodes, and the levels of its displacement."""
    positions = y.reshape(-1, BLOCK) * (1 / step_sizes(codes, bits))
    modulus = 2**bits
    max_level = 2 ** (bits - 1) - 1
    q = symbols.reshape(-1, BLOCK).astype(np.int64)
    k = q + modulus * np.floor((positions - q) / modulus + 0.5).astype(np.int64)
    return k, np.clip(np.floor(k - positions + 0.5), -max_level, max_level)


def levels_to_updates(levels: np.ndarray, codes: np.ndarray, bits: int) -> np.ndarray:
    """Convert levels to updates, float32[n, BLOCK], with the same arithmetic as both sides of an exchange."""
    return levels.reshape(-1, BLOCK).astype(np.float32) * (step_sizes(codes, bits) / 2).astype(np.float32)


@pytest.mark.parametrize("seed", SEEDS)
@for_each_bit_width
def test_encode_writes_low_bits_and_checksum(seed: int, bits: int) -> None:
    x, _, block_ranges = random_pair(seed)
    blocks = np.array([0, 2, 5], np.int32)
    codes, checks, symbols = encode(x, block_ranges, blocks, bits)
    assert np.all(np.abs(np.log2(RANGES[codes] / block_ranges[blocks])) <= 1 / 8 + 1e-6)
    k, expected = reference_encode(x.reshape(-1, BLOCK)[blocks], codes, bits)
    assert np.array_equal(symbols, (k % 2**bits).ravel())
    assert np.array_equal(checks, expected)


@pytest.mark.slow
def test_answer_skips_a_block_with_range_code_zero() -> None:
    """A range code of 0 means that the sender has no valid values for the block.

    Neither values nor ranges may change, whatever the symbols are.
    """
    y = np.zeros(BLOCK, np.float32)
    ranges = np.ones(1, np.float32)
    block = np.zeros(1, np.int32)
    _, checks, symbols = encode(y, ranges, block)
    levels, _, failed, sums = answer(y, y.copy(), ranges, 1.0, block, np.zeros(1, np.uint8), checks, symbols)
    assert failed[0] and not levels.any() and not y.any() and ranges[0] == 1 and sums[:2] == (1, 0)


def test_answer_decodes_pinned_block_without_moving_it() -> None:
    """A pinned block is a block whose values the responder must not change."""
    x = np.full(4 * BLOCK, 0.3, np.float32)
    y = np.zeros(4 * BLOCK, np.float32)
    block_ranges = np.ones(4, np.float32)
    blocks = np.arange(4, dtype=np.int32)
    is_pinned = np.array([True, False, True, False])
    codes, checks, symbols = encode(x, block_ranges, blocks)
    levels, _, failed, _ = answer(y, y.copy(), block_ranges, 1.0, blocks, codes, checks, symbols, is_pinned=is_pinned)
    assert not failed.any()
    assert np.array_equal(levels.reshape(-1, BLOCK).all(1), ~is_pinned)
    assert np.array_equal(y.reshape(-1, BLOCK).any(1), ~is_pinned)


@pytest.mark.parametrize("seed", SEEDS)
@for_each_bit_width
def test_answer_moves_the_responder_by_exactly_its_levels(seed: int, bits: int) -> None:
    x, y, block_ranges = random_pair(seed)
    blocks = np.arange(6, dtype=np.int32)
    median = float(np.median(block_ranges))
    codes, checks, symbols = encode(x, block_ranges, blocks, bits)
    before = y.copy()
    ref = y.copy()
    old_ranges = block_ranges.copy()
    levels, answer_codes, failed, sums = answer(y, ref, block_ranges, median, blocks, codes, checks, symbols, bits)

    k, expected = reference_decode(before, codes, symbols, bits)
    sent, _ = reference_encode(x, codes, bits)
    was_misdecoded = (k != sent).any(1)
    too_wide = codes > [ranges.range_code(max(size, median)) + ranges.CODE_EXCESS_MAX for size in old_ranges]
    assert np.array_equal(failed, was_misdecoded | too_wide), "only misdecoded or refused blocks must fail"
    expected[failed] = 0
    assert np.array_equal(levels.reshape(-1, BLOCK), expected)
    assert np.array_equal(y.reshape(-1, BLOCK), before.reshape(-1, BLOCK) + levels_to_updates(levels, codes, bits))
    assert np.array_equal(ref, np.where(np.repeat(failed, BLOCK), before, y))
    assert sums[:2] == (failed.sum(), too_wide.sum())
    assert np.array_equal(answer_codes, [ranges.range_code(size) for size in block_ranges])
    for n in np.flatnonzero(~failed):
        share = np.mean(np.abs(expected[n]) >= 2 ** (bits - 2))
        ceiling = 16 * max(median, np.sqrt(np.mean(before.reshape(-1, BLOCK)[n].astype(float) ** 2)))
        expected_range = ranges.next_range(old_ranges[n], RANGES[codes[n]], share, 0.0, ceiling)
        assert block_ranges[n] == pytest.approx(expected_range, rel=1e-5)


@pytest.mark.parametrize("seed", SEEDS)
@for_each_bit_width
def test_apply_subtracts_what_the_responder_added(seed: int, bits: int) -> None:
    """The sum of both models must be preserved despite block selection, rounding, clipping and failures."""
    x, y, block_ranges = random_pair(seed)
    total = x.astype(np.float64) + y
    blocks = np.array([1, 2, 3, 4], np.int32)
    codes, checks, symbols = encode(x, block_ranges, blocks, bits)
    levels, answer_codes, failed, _ = answer(
        y, y.copy(), block_ranges.copy(), 1.0, blocks, codes, checks, symbols, bits
    )
    x_before, ref = x.copy(), x.copy()
    exchange.apply(x, ref, blocks, block_ranges.copy(), 1.0, bits, blocks, codes, levels, answer_codes, failed)

    updates = np.zeros((6, BLOCK), np.float32)
    updates[blocks] = levels_to_updates(levels, codes, bits)
    assert np.array_equal(x, x_before - updates.ravel())
    assert np.array_equal(ref, x)
    rounding = np.spacing(np.maximum(np.abs(x), np.abs(y))) + np.spacing(np.abs(x_before))
    assert np.all(np.abs(x.astype(np.float64) + y - total) <= rounding)


@pytest.mark.parametrize("seed", SEEDS)
@for_each_bit_width
def test_decoding_is_exact_within_the_range(seed: int, bits: int) -> None:
    """Decoding is exact if |x - y| <= R - s/2, at any magnitude. Otherwise the result is still within R of y."""
    rng = np.random.default_rng(seed)
    codes = np.array([int(rng.integers(60, RANGE_CODE_MAX))])
    step = float(step_sizes(codes, bits)[0, 0])
    half = 2 ** (bits - 1)
    x = (half * step * rng.uniform(-1e3, 1e3, BLOCK)).astype(np.float32)
    gap = rng.choice([-1, 1], BLOCK) * (half - 0.501) * step * rng.uniform(0.9, 0.999, BLOCK)
    y = (x + gap).astype(np.float32)
    k, _ = reference_encode(x, codes, bits)
    assert np.array_equal(reference_decode(y, codes, (k % 2**bits).astype(np.uint8), bits)[0], k)
    decoded_noise, _ = reference_decode(y, codes, rng.integers(0, 2**bits, BLOCK).astype(np.uint8), bits)
    assert np.all(np.abs(decoded_noise * step - y) <= half * step * (1 + 1e-9))


@pytest.mark.parametrize("seed", SEEDS)
@for_each_bit_width
def test_answer_moves_at_most_half_the_range(seed: int, bits: int) -> None:
    rng = np.random.default_rng(seed)
    _, y, block_ranges = random_pair(seed)
    before = y.copy()
    blocks = np.arange(6, dtype=np.int32)
    codes = np.array([ranges.range_code(size) for size in block_ranges], np.uint8)
    symbols = rng.integers(0, 2**bits, y.size).astype(np.uint8)
    k, _ = reference_decode(y, codes, symbols, bits)
    checks = reference_checksum(k >> bits).astype(np.uint16)
    levels, _, failed, _ = answer(y, y.copy(), block_ranges, 1.0, blocks, codes, checks, symbols, bits)
    assert not failed.any(), "the checksums were forged from y, so they must pass"
    assert np.abs(levels).max() == 2 ** (bits - 1) - 1
    rounding = 2 * np.spacing(np.maximum(np.abs(before), np.abs(y))).reshape(-1, BLOCK)
    assert np.all(np.abs(y - before).reshape(-1, BLOCK) <= RANGES[codes][:, None] / 2 + rounding)


@for_each_bit_width
def test_kernels_give_the_same_result_on_gathered_rows(bits: int) -> None:
    """For a model on a GPU, only one message's blocks are copied out, but ranges and drift cover all blocks."""
    blocks = np.array([1, 4, 5], np.int32)
    results = []
    for stored_blocks, rows in ((slice(None), blocks), (blocks, np.arange(3, dtype=np.int32))):
        *models, block_ranges = random_pair(1)
        x, y = (vector.reshape(-1, BLOCK)[stored_blocks].flatten() for vector in models)
        ref = (x + y) / 2
        peer_ranges = block_ranges.copy()
        drift = np.zeros(6, np.float32)
        codes = np.empty(3, np.uint8)
        checks = np.empty(3, np.uint16)
        symbols = np.empty(3 * BLOCK, np.uint8)
        levels = np.empty(3 * BLOCK, np.int8)
        answer_codes = np.empty(3, np.uint8)
        failed = np.empty(3, np.bool_)
        exchange.measure(x, ref, rows, block_ranges, drift, blocks)
        exchange.encode(x, rows, block_ranges, bits, blocks, codes, checks, symbols)
        offer = (blocks, codes, checks, symbols)
        is_pinned = np.zeros(3, np.bool_)
        exchange.answer(y, ref.copy(), rows, peer_ranges, 1.0, bits, *offer, is_pinned, levels, answer_codes, failed)
        exchange.apply(x, ref, rows, block_ranges, 1.0, bits, blocks, codes, levels, answer_codes, failed)
        assert levels.any()
        results.append([block_ranges, peer_ranges, drift, *(vector.reshape(-1, BLOCK)[rows] for vector in (x, y, ref))])
    assert all(np.array_equal(full_result, gathered) for full_result, gathered in zip(*results, strict=True))


def test_checksum_detects_all_small_errors() -> None:
    """It must detect up to 128 wraps in one coordinate, and one wrap in each of two coordinates."""

    def least_change(changes: np.ndarray) -> int:
        return int(np.minimum(changes % 2**32, -changes % 2**32).min())

    assert least_change(CHECK_WEIGHTS[:, None] * np.arange(1, 129)) >= 2**16
    first, second = np.array(list(itertools.combinations(range(BLOCK), 2))).T
    assert least_change(CHECK_WEIGHTS[first] + CHECK_WEIGHTS[second]) >= 2**16
    assert least_change(CHECK_WEIGHTS[first] - CHECK_WEIGHTS[second]) >= 2**16


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf, 2 * MAGNITUDE_MAX])
def test_kernels_skip_a_block_that_is_not_finite(bad: float) -> None:
    x, y, block_ranges = random_pair(1)
    x[BLOCK] = bad
    drift = np.empty(6, np.float32)
    blocks = np.arange(6, dtype=np.int32)
    exchange.measure(x, np.zeros_like(x), blocks, block_ranges.copy(), drift, blocks)
    assert drift[1] == -1
    assert np.all(np.delete(drift, 1) >= 0)

    codes, checks, symbols = encode(y, block_ranges, blocks)
    before = x.copy()
    old_ranges = block_ranges[1]
    levels, answer_codes, failed, _ = answer(x, x.copy(), block_ranges, 1.0, blocks, codes, checks, symbols)
    assert failed[1]
    assert not levels[BLOCK : 2 * BLOCK].any()
    assert np.array_equal(x[BLOCK : 2 * BLOCK], before[BLOCK : 2 * BLOCK], equal_nan=True)
    assert block_ranges[1] == old_ranges
    exchange.apply(
        x,
        x.copy(),
        blocks,
        block_ranges,
        1.0,
        4,
        blocks,
        codes,
        np.full_like(levels, 3),
        answer_codes,
        np.zeros(6, np.bool_),
    )
    assert np.array_equal(x[BLOCK : 2 * BLOCK], before[BLOCK : 2 * BLOCK], equal_nan=True)


def test_measure_raises_ranges_to_eight_times_local_drift() -> None:
    rng = np.random.default_rng(3)
    ref = rng.normal(size=3 * BLOCK).astype(np.float32)
    x = ref.copy()
    x[:BLOCK] += 0.5
    x[BLOCK : 2 * BLOCK] += 0.25
    block_ranges = np.array([0, 7, 0], np.float32)
    drift = np.empty(3, np.float32)
    blocks = np.arange(3, dtype=np.int32)
    exchange.measure(x, ref, blocks, block_ranges, drift, blocks)
    assert drift == pytest.approx(BLOCK * np.array([0.25, 0.0625, 0]), rel=1e-5)
    assert block_ranges == pytest.approx([4, 7, 0], rel=1e-5), "only block 0 needs a wider range"


def test_refused_range_moves_nothing_and_shrinks_to_the_widest_accepted() -> None:
    """A node that trained alone has wide ranges. Unless they shrink, peers would refuse its offers forever."""
    y = np.zeros(BLOCK, np.float32)
    x = np.full(BLOCK, 3, np.float32)
    block = np.zeros(1, np.int32)
    # The offer's range is more than 8 times the responder's range of 1, so it is refused.
    codes, checks, symbols = encode(x, np.array([8.1 * 1.2], np.float32), block)
    responder_ranges = np.ones(1, np.float32)
    _, answer_codes, failed, sums = answer(y, y.copy(), responder_ranges, 1.0, block, codes, checks, symbols)
    assert failed[0]
    assert sums[:2] == (1, 1)
    assert responder_ranges[0] == 1
    assert not y.any()
    offerer_ranges = np.array([9.7], np.float32)
    levels = np.zeros(BLOCK, np.int8)
    ref = x - 1
    assert exchange.apply(x, ref, block, offerer_ranges, 1.0, 4, block, codes, levels, answer_codes, failed)[:2] == (
        1,
        1,
    )
    assert offerer_ranges[0] == 8, "the range must be 8 times the responder's range"
    assert np.array_equal(ref, x), "the reference must be reset to the current parameters"
    codes, checks, symbols = encode(x, offerer_ranges, block)
    assert not answer(y, y.copy(), responder_ranges, 1.0, block, codes, checks, symbols)[2][0]


def test_decoding_failure_sets_both_ranges_to_one_and_a_half_times_the_offered_range() -> None:
    y = np.zeros(BLOCK, np.float32)
    x = np.full(BLOCK, 30, np.float32)
    block = np.zeros(1, np.int32)
    codes = np.zeros(1, np.uint8)
    levels = np.zeros(BLOCK, np.int8)
    codes, checks, symbols = encode(x, np.array([2], np.float32), block)
    responder_ranges = np.ones(1, np.float32)
    offerer_ranges = np.full(1, 1.5, np.float32)
    _, answer_codes, failed, sums = answer(y, y.copy(), responder_ranges, 1.0, block, codes, checks, symbols)
    exchange.apply(x, x.copy(), block, offerer_ranges, 1.0, 4, block, codes, levels, answer_codes, failed)
    assert sums[:2] == (1, 0)
    assert (responder_ranges[0], offerer_ranges[0]) == (3, 3)
