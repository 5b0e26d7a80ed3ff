"""Tests the micro-kernel against float64, for every tile size, start and finish mode, and padded strides.

The micro-kernel computes one tile of a matrix product, `rows` by `vectors` SIMD vectors of 16 floats. It sums over an
outer loop (`runs`) and an inner loop (`steps`). Names that end in _row, _gap, _run and _step are the strides between
rows, vectors, runs and steps. `start` selects what a result is added to: ZEROS, BIASES, or the existing contents of the
output (ADD). `finish` selects how the result is stored: unchanged (PLAIN), after a ReLU (RELU), or zeroed where the
forward activation is not positive (MASKED, the backward pass of a ReLU).
"""

import itertools

import numpy as np
import pytest
from numba import njit

from gossip.builtin.kernels.lanes import LANES, at
from gossip.builtin.kernels.tile import ADD, BIASES, MASKED, PLAIN, RELU, ROWS, VECTORS, ZEROS, multiply

SIZES = list(itertools.product(range(1, ROWS + 1), range(1, VECTORS + 1)))
UNTOUCHED = np.float32(-777)


@njit
def tile(
    rows, vectors, start, finish, out, out_row, out_gap, bias, mask,
    left, left_row, left_step, left_run, right, right_gap, right_step, right_run, runs, steps,
):  # fmt: skip
    """Call `multiply` with arrays in place of pointers."""
    multiply(
        rows, vectors, start, finish, at(out, 0), out_row, out_gap, at(bias, 0), at(mask, 0),
        at(left, 0), left_row, left_step, left_run, at(right, 0), right_gap, right_step, right_run, runs, steps,
    )  # fmt: skip


def tile_indices(rows: int, row: int, vectors: int, gap: int) -> np.ndarray:
    """Return the flat indices of a tile's elements, int64[rows, vectors, 16]."""
    return np.add.outer(np.add.outer(np.arange(rows) * row, np.arange(vectors) * gap), np.arange(LANES))


def products(left: np.ndarray, left_indices: np.ndarray, right: np.ndarray, right_indices: np.ndarray) -> np.ndarray:
    """Return the expected tile, given indices of the shapes [rows, runs, steps] and [vectors, runs, steps, 16]."""
    return np.einsum("rns,vnsl->rvl", left[left_indices].astype(np.float64), right[right_indices].astype(np.float64))


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "vectors"), SIZES)
def test_multiply_matches_reference(rows: int, vectors: int) -> None:
    """Covers single and repeated loops, dense and padded strides, and all nine start and finish combinations."""
    for start, finish, (runs, steps, padding) in itertools.product(
        (ZEROS, BIASES, ADD), (PLAIN, RELU, MASKED), ((1, 1, 0), (1, 17, 3), (3, 5, 1), (4, 1, 2))
    ):
        rng = np.random.default_rng(100 * rows + 10 * runs + steps)
        right_step, left_step = LANES + padding, 1 + padding
        right_run, left_run = steps * right_step + padding, steps * left_step + padding
        right_gap, left_row = runs * right_run + padding, runs * left_run + padding
        out_gap, out_row = LANES + padding, vectors * (LANES + padding) + padding
        left = rng.standard_normal(rows * left_row + 1, np.float32)
        right = rng.standard_normal(vectors * right_gap + LANES, np.float32)
        bias = rng.standard_normal(rows, np.float32)
        mask = rng.standard_normal(rows * out_row, np.float32)
        out = np.full(rows * out_row, UNTOUCHED)
        out_indices = tile_indices(rows, out_row, vectors, out_gap)
        out[out_indices] = rng.standard_normal(out_indices.shape, np.float32)

        left_offsets = np.add.outer(np.arange(runs) * left_run, np.arange(steps) * left_step)
        right_offsets = np.add.outer(np.arange(runs) * right_run, np.arange(steps) * right_step)
        left_indices = np.add.outer(np.arange(rows) * left_row, left_offsets)
        right_indices = np.add.outer(np.add.outer(np.arange(vectors) * right_gap, right_offsets), np.arange(LANES))
        expected = products(left, left_indices, right, right_indices)
        if start == BIASES:
            expected += bias[:, None, None]
        if start == ADD:
            expected += out[out_indices]
        if finish == RELU:
            expected = np.maximum(expected, 0)
        if finish == MASKED:
            expected[mask[out_indices] <= 0] = 0
        tile(
            rows, vectors, start, finish, out, out_row, out_gap, bias, mask,
            left, left_row, left_step, left_run, right, right_gap, right_step, right_run, runs, steps,
        )  # fmt: skip
        context = f"start {start}, finish {finish}, {runs} runs of {steps} steps, padding {padding}"
        np.testing.assert_allclose(out[out_indices], expected, rtol=1e-5, atol=1e-5, err_msg=context)
        is_outside = np.ones(out.size, bool)
        is_outside[out_indices] = False
        assert (out[is_outside] == UNTOUCHED).all(), context


@pytest.mark.parametrize("finish", [PLAIN, RELU])
def test_tile_propagates_nan(finish: int) -> None:
    """A ReLU must not turn NaN into 0, because the trainer detects divergence from the loss."""
    right = np.full(LANES, np.nan, np.float32)
    out = np.zeros(LANES, np.float32)
    one = np.ones(1, np.float32)
    tile(1, 1, ZEROS, finish, out, LANES, LANES, one, out, one, 1, 1, 0, right, 0, LANES, 0, 1, 1)
    assert np.isnan(out).all()


def test_products_are_added_in_the_same_order_in_every_tile() -> None:
    """The tile size depends on the CPU, and must not change any bit of the result."""
    rng = np.random.default_rng(1)
    steps = 501
    left = rng.standard_normal(ROWS * steps, np.float32)
    right = rng.standard_normal(steps * VECTORS * LANES, np.float32)
    unused = np.zeros(1, np.float32)

    def compute_in_tiles(rows: int, vectors: int) -> np.ndarray:
        out = np.empty(ROWS * VECTORS * LANES, np.float32)
        for row, vector in itertools.product(range(0, ROWS, rows), range(0, VECTORS, vectors)):
            tile(
                min(rows, ROWS - row), min(vectors, VECTORS - vector), ZEROS, PLAIN,
                out[(row * VECTORS + vector) * LANES :], VECTORS * LANES, LANES, unused, unused,
                left[row * steps :], steps, 1, 0, right[vector * LANES :], LANES, VECTORS * LANES, 0, 1, steps,
            )  # fmt: skip
        return out

    expected = compute_in_tiles(ROWS, VECTORS)
    for rows, vectors in SIZES:
        assert np.array_equal(compute_in_tiles(rows, vectors), expected), f"{rows} by {vectors}"
