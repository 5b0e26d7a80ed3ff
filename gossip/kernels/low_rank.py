"""Projects a model's weight matrices onto a few directions each, for low-rank compression (rule/low_rank.py).

The kernels share these arguments:

    shapes: int64[matrices, 4]. For each matrix X: its offset in `x`, its rows, its columns and its rank r.
    x: float32, the flat parameter vector.
    directions: float32, the concatenated matrices Q, each [r, columns].
    projections: float32, the concatenated matrices P, each [r, rows].
"""

import math

import numpy as np

from gossip.kernels.compiling import kernel

# A direction counts as linearly dependent if less than this fraction of its norm remains after Gram-Schmidt.
RESIDUAL_NORM_MIN = 1e-4
NO_ORIGIN = np.zeros(0, np.float32)  # see `power_step`


@kernel(fastmath={"reassoc", "contract"})
def dot(a, b):
    total = np.float32(0.0)
    for c in range(a.size):
        total += a[c] * b[c]
    return total


@kernel(fastmath={"contract"})
def _add_scaled(target, factor, source):
    for c in range(target.size):
        target[c] += factor * source[c]


@kernel
def _subtract(a, b, difference):
    for c in range(a.size):
        difference[c] = a[c] - b[c]


@kernel
def project(shapes, x, directions, projections):
    """Write P = Q X^T to `projections`, for every matrix."""
    q_offset = p_offset = 0
    for matrix_index in range(len(shapes)):
        start, rows, columns, rank = shapes[matrix_index]
        for i in range(rows):
            row = x[start + i * columns : start + (i + 1) * columns]
            for k in range(rank):
                projections[p_offset + k * rows + i] = dot(
                    row, directions[q_offset + k * columns : q_offset + (k + 1) * columns]
                )
        q_offset, p_offset = q_offset + rank * columns, p_offset + rank * rows


@kernel
def add_product(shapes, x, directions, projections):
    """Add P^T Q to every matrix X, in place."""
    q_offset = p_offset = 0
    for matrix_index in range(len(shapes)):
        start, rows, columns, rank = shapes[matrix_index]
        for i in range(rows):
            row = x[start + i * columns : start + (i + 1) * columns]
            for k in range(rank):
                _add_scaled(
                    row,
                    projections[p_offset + k * rows + i],
                    directions[q_offset + k * columns : q_offset + (k + 1) * columns],
                )
        q_offset, p_offset = q_offset + rank * columns, p_offset + rank * rows


@kernel
def power_step(shapes, x, directions, origin):
    """Return Q A^T A (one power iteration), which is nearer to the leading right singular vectors of A than Q is.

    A is X less the same part of `origin`, or X itself if `origin` is empty.
    """
    q_offset = 0
    result = np.zeros_like(directions)
    for matrix_index in range(len(shapes)):
        start, rows, columns, rank = shapes[matrix_index]
        difference = np.empty(columns, np.float32)
        for i in range(rows):
            row = x[start + i * columns : start + (i + 1) * columns]
            if origin.size:
                _subtract(row, origin[start + i * columns : start + (i + 1) * columns], difference)
                row = difference
            for offset in range(q_offset, q_offset + rank * columns, columns):
                _add_scaled(result[offset : offset + columns], dot(row, directions[offset : offset + columns]), row)
        q_offset += rank * columns
    return result


@kernel
def orthonormalise(shapes, directions):
    """Gram-Schmidt on each Q, in place. A direction that depends on earlier ones, or is not finite, becomes 0."""
    q_offset = 0
    for matrix_index in range(len(shapes)):
        _, _, columns, rank = shapes[matrix_index]
        for offset in range(q_offset, q_offset + rank * columns, columns):
            direction = directions[offset : offset + columns]
            initial_norm = math.sqrt(dot(direction, direction))
            for previous_offset in range(q_offset, offset, columns):
                previous = directions[previous_offset : previous_offset + columns]
                _add_scaled(direction, -dot(direction, previous), previous)
            norm = math.sqrt(dot(direction, direction))
            is_independent = RESIDUAL_NORM_MIN * initial_norm < norm < math.inf
            for c in range(columns):
                direction[c] = direction[c] / norm if is_independent else 0.0
        q_offset += rank * columns
