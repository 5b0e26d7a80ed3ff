"""Tests 2-bit momentum against NumPy references, and that it is unbiased and never grows through mixing.

A failing case is replayed by its id, which holds the seed: pytest "tests/kernels/...::test_name[seed]".

Mixing means averaging a node's momentum with a peer's quantised momentum. Each block of 256 values has a scale S, which
is encoded as a one-byte code. Each value has two bits: its sign, and whether its magnitude is S ("outer") or S / 3. The
key seeds the dither, the noise that is added before rounding.
"""

import numpy as np
import pytest

from gossip.kernels import momentum as kernels
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.kernels.momentum import BLOCK_BYTES
from gossip.kernels.ranges import RANGE_CODE_MAX, RANGES

SEEDS = range(6)
GOLDEN = np.uint64(0x9E3779B97F4A7C15)
Quantised = tuple[np.uint64, np.ndarray, np.ndarray, np.ndarray]  # key, codes, signs, outer


def random_momentum(seed: int, n_blocks: int = 6) -> np.ndarray:
    rng = np.random.default_rng(seed)
    scale = np.repeat(np.exp2(rng.uniform(-20, 6, n_blocks)), BLOCK)
    return (scale * rng.standard_t(4, scale.size)).astype(np.float32)


def all_blocks(momentum: np.ndarray) -> np.ndarray:
    return np.arange(momentum.size // BLOCK, dtype=np.int32)


def quantise(momentum: np.ndarray, blocks: np.ndarray | None = None, key: int = 1) -> Quantised:
    blocks = all_blocks(momentum) if blocks is None else blocks
    codes, (signs, outer) = np.empty(blocks.size, np.uint8), np.empty((2, blocks.size * BLOCK_BYTES), np.uint8)
    kernels.quantise(momentum, blocks, np.uint64(key), codes, signs, outer)
    return np.uint64(key), codes, signs, outer


def mix(momentum: np.ndarray, quantised: Quantised, blocks: np.ndarray | None = None) -> int:
    return kernels.mix(momentum, all_blocks(momentum) if blocks is None else blocks, *quantised)


def reference_splitmix64(words: np.ndarray) -> np.ndarray:
    """splitmix64's finaliser on uint64[...]."""
    words = (words ^ (words >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ (words >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return words ^ (words >> np.uint64(31))


def reference_dither(key: int, n_blocks: int) -> np.ndarray:
    """Return the dither of every coordinate, float64[n, BLOCK]."""
    words = reference_splitmix64(np.uint64(key) + np.arange(n_blocks * BLOCK // 4, dtype=np.uint64) * GOLDEN)
    draws = words[:, None] >> np.arange(0, 64, 16, dtype=np.uint64) & np.uint64(0xFFFF)
    return (draws.reshape(-1, BLOCK) + 0.5) / 65536 - 0.5


def reference_quantise(momentum: np.ndarray, key: int) -> Quantised:
    rows = momentum.reshape(-1, BLOCK).astype(np.float64)
    peaks = np.abs(rows).max(1)
    codes = np.array([next((c for c in range(1, 201) if RANGES[c] >= peak), 0) for peak in peaks], np.uint8)
    codes[peaks < 2.0**-30] = 0
    k = np.floor(rows * (1.5 / RANGES[codes])[:, None] + reference_dither(key, len(rows)))
    planes = ((plane & (codes > 0)[:, None]).ravel() for plane in (k >= 0, (k < -1) | (k > 0)))
    signs, outer = (np.packbits(plane, bitorder="little") for plane in planes)
    return np.uint64(key), codes, signs, outer


def reference_dequantise(quantised: Quantised) -> np.ndarray:
    """Dequantise all blocks to float64[n, BLOCK]."""
    key, codes, *planes = quantised
    is_positive, is_outer = (np.unpackbits(plane, bitorder="little").reshape(-1, BLOCK) for plane in planes)
    levels = np.where(is_positive, 1, -1) * np.where(is_outer, 1.5, 0.5)
    return (RANGES[codes] / 1.5)[:, None] * (levels - reference_dither(int(key), codes.size))


def reference_mix(momentum: np.ndarray, quantised: Quantised) -> np.ndarray:
    rows = momentum.reshape(-1, BLOCK).copy()
    for block, (code, values) in enumerate(zip(quantised[1], reference_dequantise(quantised), strict=True)):
        peak = np.abs(rows[block]).max()
        if code and RANGES[code] <= 8 * peak:
            average = (0.5 * (rows[block] + values)).astype(np.float32)
            rows[block] = np.where(rows[block] == 0, 0, np.clip(average, -peak, peak))
    return rows.ravel()


@pytest.mark.parametrize("seed", SEEDS)
def test_quantise_and_mix_match_reference(seed: int) -> None:
    momentum, other = random_momentum(seed), random_momentum(seed + 100)
    momentum[BLOCK : 2 * BLOCK] = 0
    quantised = quantise(momentum, key=2**63 + seed)
    for actual, reference in zip(quantised, reference_quantise(momentum, 2**63 + seed), strict=True):
        assert np.array_equal(actual, reference)
    expected = reference_mix(other, quantised)
    blocks_mixed = mix(other, quantised)
    assert np.array_equal(other, expected)
    peaks = np.abs(random_momentum(seed + 100)).reshape(-1, BLOCK).max(1)
    assert blocks_mixed == np.count_nonzero((quantised[1] > 0) & (RANGES[quantised[1]] <= 8 * peaks))


def test_quantise_and_mix_touch_only_selected_blocks() -> None:
    momentum = random_momentum(1)
    blocks = np.array([1, 4], np.int32)
    quantised = quantise(momentum, blocks)
    for part, full_result in zip(quantised[1:], quantise(momentum)[1:], strict=True):
        assert np.array_equal(part.reshape(2, -1), full_result.reshape(6, -1)[blocks]), "dither depends on the block"
    before = momentum.copy().reshape(-1, BLOCK)
    assert mix(momentum, quantised, blocks) == 2
    is_changed = (momentum.reshape(-1, BLOCK) != before).any(1)
    assert np.flatnonzero(is_changed).tolist() == [1, 4]


def test_quantisation_is_unbiased() -> None:
    """Over 4,000 keys, each coordinate's error is uniform and its mean is within 5 standard errors of 0."""
    momentum = random_momentum(3, n_blocks=1)
    draws = 4_000
    keys = [kernels.derive_dither_key(np.uint64(3), np.uint64(draw)) for draw in range(draws)]
    errors = np.array([reference_dequantise(quantise(momentum, key=key))[0] for key in keys]) - momentum
    step = 2 / 3 * RANGES[quantise(momentum)[1][0]]
    assert np.all(np.abs(errors) <= step / 2 * (1 + 1e-6))
    assert np.all(np.abs(errors.mean(0)) <= 5 * step / np.sqrt(12 * draws))
    assert errors.var(0) == pytest.approx(np.full(BLOCK, step**2 / 12), rel=0.1)


def test_dither_is_determined_by_key() -> None:
    momentum = random_momentum(4)
    keys = [
        kernels.derive_dither_key(np.uint64(seed), np.uint64(draw)) for seed, draw in ((5, 9), (5, 9), (5, 10), (6, 9))
    ]
    first, repeat, *others = (quantise(momentum, key=key) for key in keys)
    assert all(np.array_equal(a, b) for a, b in zip(first, repeat, strict=True))
    for other in others:
        differing = np.unpackbits(first[2] ^ other[2]).mean()
        assert 0.1 < differing < 0.5, "a different key must flip the signs of some small coordinates"


def test_scale_is_never_below_the_largest_coordinate() -> None:
    """Clipping the largest coordinate would bias it."""
    rng = np.random.default_rng(5)
    peaks = np.exp2(rng.uniform(-29.7, 20, 5_000)).astype(np.float32)
    peaks = np.concatenate([peaks, RANGES[1 : RANGE_CODE_MAX + 1].astype(np.float32)])
    scales = RANGES[[kernels.scale_code(peak) for peak in peaks]]
    assert np.all(scales >= peaks)
    assert np.all(scales <= peaks * 2**0.2501)
    assert [kernels.scale_code(np.float32(size)) for size in (0, 2.0**-31, 2.0**-30)] == [0, 0, 1]
    assert kernels.scale_code(np.float32(MAGNITUDE_MAX)) == RANGE_CODE_MAX


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf, 2 * MAGNITUDE_MAX])
def test_non_finite_or_huge_block_is_neither_sent_nor_mixed(bad: float) -> None:
    momentum = random_momentum(6)
    quantised = quantise(random_momentum(6))
    momentum[2 * BLOCK + 3] = bad
    _, codes, signs, outer = quantise(momentum)
    assert np.flatnonzero(codes == 0).tolist() == [2]
    assert not signs.reshape(-1, BLOCK_BYTES)[2].any() and not outer.reshape(-1, BLOCK_BYTES)[2].any()
    before = momentum.copy()
    assert mix(momentum, quantised) == 5
    third = slice(2 * BLOCK, 3 * BLOCK)
    assert np.array_equal(momentum[third], before[third], equal_nan=True)


def test_mix_refuses_scale_above_eight_times_local_peak() -> None:
    momentum = np.full(2 * BLOCK, 0.25, np.float32)
    key, codes, signs, outer = quantise(momentum)
    codes[:] = kernels.scale_code(np.float32(2.0)), kernels.scale_code(np.float32(2.0)) + 1
    assert mix(momentum, (key, codes, signs, outer)) == 1
    assert np.all(momentum[BLOCK:] == 0.25)


def test_zero_momentum_is_neither_sent_nor_changed() -> None:
    """Quantisation noise must not move padding, or units that have never received a gradient."""
    momentum = random_momentum(7)
    quantised = quantise(random_momentum(8))
    momentum[:BLOCK] = 0
    momentum[BLOCK : BLOCK + 40] = 0
    assert quantise(momentum)[1][0] == 0
    mix(momentum, quantised)
    assert not momentum[: BLOCK + 40].any()
    before = momentum.copy()
    quantised[1][:] = 0
    assert mix(momentum, quantised) == 0
    assert np.array_equal(momentum, before)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_peer_can_make_momentum_explode(seed: int) -> None:
    """A peer pushes all coordinates one way with the largest accepted scales, for 1,000 exchanges."""
    rng = np.random.default_rng(seed)
    momentum = random_momentum(seed)
    peaks = np.abs(momentum).reshape(-1, BLOCK).max(1)
    ones = np.full(momentum.size // 8, 255, np.uint8)
    for _ in range(1_000):
        largest = np.abs(momentum).reshape(-1, BLOCK).max(1)
        max_codes = np.array([kernels.scale_code(np.float32(8 * size)) for size in largest])
        codes = (max_codes - rng.integers(0, 3, max_codes.size)).clip(1).astype(np.uint8)
        key = np.uint64(rng.integers(2**63))
        mix(momentum, (key, codes, ones if rng.random() < 0.9 else ~ones, ones))
        assert np.all(np.abs(momentum).reshape(-1, BLOCK).max(1) <= peaks)


@pytest.mark.parametrize("seed", SEEDS)
def test_momentum_stays_bounded_by_own_gradients(seed: int) -> None:
    """The bound |m| <= max |g| / (1 - coefficient) of plain SGD holds for any number of exchanges."""
    rng = np.random.default_rng(seed)
    momentum = np.zeros(2 * BLOCK, np.float32)
    coefficient = np.float32(0.9)
    largest_gradient = 0.0
    for _ in range(200):
        gradient = (np.exp2(rng.uniform(-3, 3)) * rng.normal(size=momentum.size)).astype(np.float32)
        largest_gradient = max(largest_gradient, float(np.abs(gradient).max()))
        momentum = coefficient * momentum + gradient
        for _ in range(rng.integers(0, 6)):
            planes = rng.integers(0, 256, (2, momentum.size // 8)).astype(np.uint8)
            codes = rng.integers(0, RANGE_CODE_MAX + 1, 2).astype(np.uint8)
            mix(momentum, (np.uint64(rng.integers(2**63)), codes, *planes))
        assert np.abs(momentum).max() <= largest_gradient / (1 - 0.9) * 1.0001
