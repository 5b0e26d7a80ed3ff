"""Deflation: a preconditioner that shrinks the gradient of each weight matrix along its few steepest directions.

A layer's inputs vary far more along some directions than along others. The loss is steep along these few directions, so
they limit the learning rate for all other directions too. For the gradient G of a matrix, with a row for each output,
deflation computes

    G -= REMOVED_FRACTION * G Q^T Q

where the rows of Q are the leading eigenvectors of a moving average of G^T G, tracked by subspace iteration. It is a
simple relative of the online natural gradient of Povey et al. 2015 (arXiv 1410.7455).

Each node estimates its own Q, and never sends it. If Q is still 0, as on a node that has just joined, it is estimated
from the next gradients.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.layout import Slot
from gossip.kernels import low_rank as kernels

Vector = NDArray[np.float32]

# Directions per matrix, capped at half its rows and half its columns. Both 4 and 16 train LeNet less well.
RANK = 8
# Fraction of the gradient that is removed along these directions. With 1, nothing would be learnt along them.
REMOVED_FRACTION = 0.9
# Steps between two subspace iterations. An iteration costs as much as deflating, and the directions change slowly.
TRACK_EVERY_STEPS = 4
INITIAL_TRACKING_STEPS = 8  # each of these first steps runs an iteration, since the directions start at random
AVERAGE_DECAY = 0.8  # decay of the moving average per iteration
# Number of parameters processed between two calls of `serve_exchanges`. Processing them takes a few milliseconds.
BAND_PARAMETERS_MAX = 1 << 20


class _Band(NamedTuple):
    """Consecutive rows of one matrix."""

    shape: NDArray[np.int64]  # int64[1, 4]: (start in the flat vector, rows, columns, rank), as the kernels expect it
    span: slice  # the position of the matrix's Q in the state's vectors
    projections: Vector  # a buffer for these rows of G Q^T


class Deflation:
    """Deflates the gradients of matrices in a flat vector, in time proportional to their size."""

    def __init__(self, matrices: Sequence[Slot]) -> None:
        """Each matrix has one row per output. Matrices with a single row or column are skipped."""
        dimensions = [(matrix.start, matrix.shape[0], math.prod(matrix.shape[1:])) for matrix in matrices]
        shapes = [(start, rows, columns, min(RANK, rows // 2, columns // 2)) for start, rows, columns in dimensions]
        # Each row is (start, rows, columns, rank). Matrices whose rank would be 0 are left out.
        self._shapes = np.array([shape for shape in shapes if shape[3]], np.int64).reshape(-1, 4)
        self._bands = list(_split_into_bands(self._shapes))
        # The dot product of rows and columns is the number of parameters in all matrices.
        self._is_large = int(self._shapes[:, 1] @ self._shapes[:, 2]) > BAND_PARAMETERS_MAX
        # The dot product of columns and ranks is the number of values in all matrices' Q.
        self._random_directions = np.random.default_rng(0).standard_normal(
            self._shapes[:, 2] @ self._shapes[:, 3], np.float32
        )
        kernels.orthonormalise(self._shapes, self._random_directions)

    def init(self) -> dict[str, Vector]:
        """Return a zeroed state: all matrices' Q, [rank, columns], concatenated, and likewise their sums of Q G^T G."""
        return {name: np.zeros_like(self._random_directions) for name in ("directions", "direction_sums")}

    def apply(self, gradient: Vector, state: dict[str, Vector], step: int, serve_exchanges: Callable[[], None]) -> None:
        """Deflate a gradient in place.

        Args:
            gradient: float32[>= dim]. Only the matrices change.
            state: The result of `init`. It is updated, and stays finite whatever the gradient is.
            step: The step number, from 1.
            serve_exchanges: Called periodically if the matrices are large, so that the caller can answer its peers.
        """
        directions = state["directions"]
        if step <= INITIAL_TRACKING_STEPS or step % TRACK_EVERY_STEPS == 0:
            self._update_directions(gradient, directions, state["direction_sums"], serve_exchanges)
        for shape, span, projections in self._iter_bands(serve_exchanges):
            kernels.project(shape, gradient, directions[span], projections)
            projections *= np.float32(-REMOVED_FRACTION)
            kernels.add_product(shape, gradient, directions[span], projections)

    def _update_directions(
        self, gradient: Vector, directions: Vector, sums: Vector, serve_exchanges: Callable[[], None]
    ) -> None:
        # A gradient of low rank leaves some directions at 0. An iteration maps 0 to 0, so replace them by random ones.
        probes = np.where(directions == 0, self._random_directions, directions)
        new_sums = np.float32(AVERAGE_DECAY) * sums
        with np.errstate(over="ignore", invalid="ignore"):
            for shape, span, _ in self._iter_bands(serve_exchanges):
                new_sums[span] += kernels.power_step(shape, gradient, probes[span], kernels.NO_ORIGIN)
        if np.isfinite(new_sums).all():
            sums[:] = new_sums
            kernels.orthonormalise(self._shapes, new_sums)
            directions[:] = new_sums

    def _iter_bands(self, serve_exchanges: Callable[[], None]) -> Iterator[_Band]:
        for band in self._bands:
            if self._is_large:
                serve_exchanges()
            yield band


def _split_into_bands(shapes: NDArray[np.int64]) -> Iterator[_Band]:
    """Split each matrix into bands of at most BAND_PARAMETERS_MAX parameters, or of one row."""
    offset = 0
    for start, rows, columns, rank in shapes.tolist():
        span = slice(offset, offset + rank * columns)
        height = max(1, BAND_PARAMETERS_MAX // columns)
        for first in range(0, rows, height):
            count = min(height, rows - first)
            shape = np.array([(start + first * columns, count, columns, rank)], np.int64)
            yield _Band(shape, span, np.zeros(rank * count, np.float32))
        offset = span.stop
