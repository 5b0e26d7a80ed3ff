"""Products of a model's matrices with a few directions each, for rule/low_rank.py.

shapes: int64[tensors, 4], of each matrix X its start in the flat vector x, its rows, its columns and its rank r.
directions: each matrix's Q, [r, columns], one after another. projections: likewise its P, [r, rows]. All are float32.
"""

from __future__ import annotations

import math

import numpy as np

from gossip.kernels.compiling import kernel

INDEPENDENT = 1e-4  # the least share of a direction's length that is not in the earlier ones; less is rounding error


@kernel(fastmath={"reassoc", "contract"})
def _dot(a, b):
    total = np.float32(0.0)
    for c in range(a.size):
        total += a[c] * b[c]
    return total


@kernel(fastmath={"contract"})
def _add(target, factor, source):
    for c in range(target.size):
        target[c] += factor * source[c]


@kernel
def project(shapes, x, directions, projections):
    """P = Q X^T."""
    q = p = 0
    for t in range(len(shapes)):
        start, rows, columns, rank = shapes[t]
        for i in range(rows):
            row = x[start + i * columns : start + (i + 1) * columns]
            for k in range(rank):
                projections[p + k * rows + i] = _dot(row, directions[q + k * columns : q + (k + 1) * columns])
        q, p = q + rank * columns, p + rank * rows


@kernel
def add_product(shapes, x, directions, projections):
    """X += P^T Q."""
    q = p = 0
    for t in range(len(shapes)):
        start, rows, columns, rank = shapes[t]
        for i in range(rows):
            row = x[start + i * columns : start + (i + 1) * columns]
            for k in range(rank):
                _add(row, projections[p + k * rows + i], directions[q + k * columns : q + (k + 1) * columns])
        q, p = q + rank * columns, p + rank * rows


@kernel
def power_step(shapes, x, directions):
    """Returns Q X^T X, which is nearer to the leading right singular vectors of X than Q is."""
    q, found = 0, np.zeros_like(directions)
    for t in range(len(shapes)):
        start, rows, columns, rank = shapes[t]
        for i in range(rows):
            row = x[start + i * columns : start + (i + 1) * columns]
            for at in range(q, q + rank * columns, columns):
                _add(found[at : at + columns], _dot(row, directions[at : at + columns]), row)
        q += rank * columns
    return found


@kernel
def orthonormalise(shapes, directions):
    """Gram-Schmidt on each Q, in place. A direction that depends on earlier ones, or is not finite, becomes 0."""
    q = 0
    for t in range(len(shapes)):
        _, _, columns, rank = shapes[t]
        for at in range(q, q + rank * columns, columns):
            own = directions[at : at + columns]
            before = math.sqrt(_dot(own, own))
            for other in range(q, at, columns):
                earlier = directions[other : other + columns]
                _add(own, -_dot(own, earlier), earlier)
            length = math.sqrt(_dot(own, own))
            is_kept = INDEPENDENT * before < length < math.inf
            for c in range(columns):
                own[c] = own[c] / length if is_kept else 0.0
        q += rank * columns
