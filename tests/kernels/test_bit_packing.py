"""Tests bit packing and 8-bit absmax quantisation against NumPy. Each test's id holds its seed.

Levels are small signed integers, and symbols are small unsigned integers. Bit plane b holds bit b of every number. A
peak is the largest magnitude in a block of 256 values.
"""

import numpy as np
import pytest

from gossip.kernels import absmax, bit_packing

SEEDS = range(5)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("bits", [2, 3, 7])
def test_pack_stores_magnitude_planes_and_signs_of_nonzero_levels(seed: int, bits: int) -> None:
    rng = np.random.default_rng(seed)
    zero_fraction = rng.uniform()
    values = (rng.integers(1 - 2**bits, 2**bits, 512) * (rng.uniform(size=512) > zero_fraction)).astype(np.int8)
    planes, signs = np.empty((bits, 64), np.uint8), np.empty(64, np.uint8)
    count = bit_packing.pack(values, planes, signs)
    nonzero_values = values[values != 0]
    assert count == nonzero_values.size == bit_packing.count_nonzero(planes)
    for bit, plane in enumerate(planes):
        assert np.array_equal(np.unpackbits(plane, bitorder="little"), np.abs(values) >> bit & 1)
    assert np.array_equal(np.unpackbits(signs, bitorder="little")[:count], nonzero_values < 0)
    restored = np.empty_like(values)
    bit_packing.unpack(planes, signs[: -(-count // 8)], restored)
    assert np.array_equal(restored, values)


@pytest.mark.parametrize("count", [0, 8, 400, 4096])
@pytest.mark.parametrize("value", [-3, -1, 0, 2])
def test_pack_round_trips_constant_levels(count: int, value: int) -> None:
    """The sign buffer's edge cases are no sign bits at all, and one for every level."""
    values = np.full(count, value, np.int8)
    planes, signs = np.empty((2, count // 8), np.uint8), np.empty(count // 8, np.uint8)
    nonzero_count = bit_packing.pack(values, planes, signs)
    restored = np.full(count, 9, np.int8)
    bit_packing.unpack(planes, signs[: -(-nonzero_count // 8)], restored)
    assert nonzero_count == (count if value else 0)
    assert np.array_equal(restored, values)


def test_pack_nibbles_puts_first_symbol_in_low_bits() -> None:
    symbols = np.random.default_rng(1).integers(0, 16, 512).astype(np.uint8)
    packed, restored = np.empty(256, np.uint8), np.empty(512, np.uint8)
    bit_packing.pack_nibbles(symbols, packed)
    assert np.array_equal(packed, symbols[0::2] + 16 * symbols[1::2])
    bit_packing.unpack_nibbles(packed, restored)
    assert np.array_equal(restored, symbols)


def test_three_bit_symbols_round_trip_through_planes() -> None:
    symbols = np.random.default_rng(1).integers(0, 8, 512).astype(np.uint8)
    planes, restored = np.empty((3, 64), np.uint8), np.empty(512, np.uint8)
    bit_packing.split(symbols, planes)
    assert np.array_equal(np.unpackbits(planes, axis=1, bitorder="little"), [symbols >> bit & 1 for bit in range(3)])
    bit_packing.merge_planes(planes, restored)
    assert np.array_equal(restored, symbols)


@pytest.mark.parametrize("seed", SEEDS)
def test_absmax_error_is_at_most_half_a_level(seed: int) -> None:
    rng = np.random.default_rng(seed)
    x = (np.exp2(rng.uniform(-40, 15, (7, 1))) * rng.normal(size=(7, 256))).astype(np.float32)
    x[2] = 0
    peaks = np.empty(7, np.float32)
    values = np.empty(7 * 256, np.int8)
    restored = np.empty(7 * 256, np.float32)
    absmax.quantise(x.ravel(), peaks, values)
    absmax.dequantise(peaks, values, restored)
    assert np.array_equal(peaks, np.abs(x).max(1))
    assert np.abs(values).max() == 127
    assert np.all(np.abs(restored.reshape(7, 256) - x) <= peaks[:, None] / 254 * 1.001)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_absmax_peak_reveals_non_finite_values(bad: float) -> None:
    x = np.ones(512, np.float32)
    x[300] = bad
    peaks, values = np.empty(2, np.float32), np.empty(512, np.int8)
    absmax.quantise(x, peaks, values)
    assert peaks[0] == 1
    assert not np.isfinite(peaks[1])
    assert not values[256:].any()
