"""Tests bit packing and 8-bit absmax quantisation against NumPy. Each test's id holds its seed."""

from __future__ import annotations

import numpy as np
import pytest

from gossip.kernels import absmax, bit_packing

SEEDS = range(5)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("bits", [2, 3, 7])
def test_planes_are_the_magnitudes_bits_and_signs_those_of_what_moved(seed: int, bits: int) -> None:
    rng = np.random.default_rng(seed)
    zeros = rng.uniform()
    values = (rng.integers(1 - 2**bits, 2**bits, 512) * (rng.uniform(size=512) > zeros)).astype(np.int8)
    planes, signs = np.empty((bits, 64), np.uint8), np.empty(64, np.uint8)
    count = bit_packing.pack(values, planes, signs)
    moved = values[values != 0]
    assert count == moved.size == bit_packing.count_nonzero(planes)
    for bit, plane in enumerate(planes):
        assert np.array_equal(np.unpackbits(plane, bitorder="little"), np.abs(values) >> bit & 1)
    assert np.array_equal(np.unpackbits(signs, bitorder="little")[:count], moved < 0)
    back = np.empty_like(values)
    bit_packing.unpack(planes, signs[: -(-count // 8)], back)
    assert np.array_equal(back, values)


@pytest.mark.parametrize("count", [0, 8, 400, 4096])
@pytest.mark.parametrize("value", [-3, -1, 0, 2])
def test_planes_of_one_value_only(count: int, value: int) -> None:
    """The sign buffer's edge cases are no sign bits at all, and one for every level."""
    values = np.full(count, value, np.int8)
    planes, signs = np.empty((2, count // 8), np.uint8), np.empty(count // 8, np.uint8)
    moved = bit_packing.pack(values, planes, signs)
    back = np.full(count, 9, np.int8)
    bit_packing.unpack(planes, signs[: -(-moved // 8)], back)
    assert moved == (count if value else 0)
    assert np.array_equal(back, values)


def test_two_symbols_share_a_byte_the_first_one_below() -> None:
    symbols = np.random.default_rng(1).integers(0, 16, 512).astype(np.uint8)
    packed, back = np.empty(256, np.uint8), np.empty(512, np.uint8)
    bit_packing.pack_nibbles(symbols, packed)
    assert np.array_equal(packed, symbols[0::2] + 16 * symbols[1::2])
    bit_packing.unpack_nibbles(packed, back)
    assert np.array_equal(back, symbols)


def test_symbols_of_three_bits_are_planes() -> None:
    symbols = np.random.default_rng(1).integers(0, 8, 512).astype(np.uint8)
    planes, back = np.empty((3, 64), np.uint8), np.empty(512, np.uint8)
    bit_packing.split(symbols, planes)
    assert np.array_equal(np.unpackbits(planes, axis=1, bitorder="little"), [symbols >> bit & 1 for bit in range(3)])
    bit_packing.unite(planes, back)
    assert np.array_equal(back, symbols)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_snapshot_is_within_half_a_level(seed: int) -> None:
    rng = np.random.default_rng(seed)
    x = (np.exp2(rng.uniform(-40, 15, (7, 1))) * rng.normal(size=(7, 256))).astype(np.float32)
    x[2] = 0
    peaks, values, back = np.empty(7, np.float32), np.empty(7 * 256, np.int8), np.empty(7 * 256, np.float32)
    absmax.quantise(x.ravel(), peaks, values)
    absmax.dequantise(peaks, values, back)
    assert np.array_equal(peaks, np.abs(x).max(1))
    assert np.abs(values).max() == 127
    assert np.all(np.abs(back.reshape(7, 256) - x) <= peaks[:, None] / 254 * 1.001)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_a_snapshot_shows_what_is_not_finite_in_its_peak(bad: float) -> None:
    x = np.ones(512, np.float32)
    x[300] = bad
    peaks, values = np.empty(2, np.float32), np.empty(512, np.int8)
    absmax.quantise(x, peaks, values)
    assert peaks[0] == 1
    assert not np.isfinite(peaks[1])
    assert not values[256:].any()
