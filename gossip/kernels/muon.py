"""A step of Muon: Nesterov's momentum, orthogonalised for each matrix of weights (Jordan et al. 2024, "Muon: an
optimizer for hidden layers in neural networks").

A few directions dominate a layer's gradient. Orthogonalising gives all directions about the same weight. The result is
scaled to the norm of Nesterov's step (grafting: Agarwal et al. 2020, arXiv 2002.11803), so both optimizers take the
same learning rate and weight decay.

Matrix products do not use NumPy, because its BLAS threads would compete with the training threads.
"""

from __future__ import annotations

import math

import numpy as np

from gossip.kernels.compiling import kernel

# The location of a row-major weight matrix in the flat parameter vector.
MATRIX = np.dtype([("start", np.int64), ("rows", np.int64), ("columns", np.int64)])
# Jordan's Newton-Schulz iteration. It maps singular values above 1/500 of the norm to between 0.68 and 1.21.
ITERATIONS = 5
LINEAR = 3.4445
CUBIC = -4.775
QUINTIC = 2.0315
SUMS_IN_ANY_ORDER = {"reassoc", "contract"}


@kernel
def step(matrices, x, gradient, momentum, rate, coefficient, decay):
    """Apply one Muon step to the given weight matrices, in place.

    Args:
        matrices: MATRIX records that locate the matrices in the vectors.
        x: float32[>= dim], the parameters.
        gradient: float32[>= dim]. It is overwritten within the matrices.
        momentum: float32[>= dim], the momentum buffer.
        rate: The learning rate.
        coefficient: The momentum coefficient, below 1.
        decay: The weight decay, scaled to have the same effect as with Nesterov's momentum.
    """
    shrink = np.float32(max(0.0, 1 - rate * decay / (1 - coefficient)))
    rate, coefficient = np.float32(rate), np.float32(coefficient)
    for row in range(matrices.size):
        start = matrices[row].start
        rows = matrices[row].rows
        columns = matrices[row].columns
        part = slice(start, start + rows * columns)
        weights = x[part]
        update = gradient[part]
        velocity = momentum[part]
        for i in range(update.size):
            velocity[i] = coefficient * velocity[i] + update[i]
            update[i] += coefficient * velocity[i]
        orthogonalise(update, rows, columns)
        for i in range(update.size):
            weights[i] = shrink * weights[i] - rate * update[i]


@kernel
def orthogonalise(values, rows, columns):
    """Make the singular values of a matrix about equal, in place, and keep its norm. values: float32[rows * columns].

    The iteration X <- p(X X') X runs on the small matrix X X' alone, and its factors are applied to X once.
    """
    norm = l2_norm(values)
    if not 1e-30 < norm < math.inf:
        return
    short_side = min(rows, columns)
    long_side = max(rows, columns)
    short_stride, long_stride = (columns, 1) if rows <= columns else (1, columns)
    # `wide` is X, the normalised matrix oriented so that it has no more rows than columns. `tall` is its transpose X'.
    wide, tall = np.empty((short_side, long_side), np.float32), np.empty((long_side, short_side), np.float32)
    scale = np.float32(1 / norm)
    for i in range(short_side):
        for j in range(long_side):
            wide[i, j] = tall[j, i] = values[i * short_stride + j * long_stride] * scale
    gram = product(wide, wide)
    total_factor = polynomial(gram)
    factor = total_factor
    # `product` transposes its second argument. That has no effect here, as these matrices are symmetric and commute.
    for _ in range(ITERATIONS - 1):
        gram = product(product(factor, gram), factor)
        factor = polynomial(gram)
        total_factor = product(factor, total_factor)
    result = (product(total_factor, tall) if rows <= columns else product(tall, total_factor)).ravel()
    scale = np.float32(norm / l2_norm(result))
    for i in range(values.size):
        values[i] = scale * result[i]


@kernel
def polynomial(gram):
    """Return the Newton-Schulz polynomial p(gram), the factor of one iteration. `gram` is X X'."""
    result = product(gram, gram)
    for i in range(len(gram)):
        for j in range(len(gram)):
            result[i, j] = np.float32(QUINTIC) * result[i, j] + np.float32(CUBIC) * gram[i, j]
        result[i, i] += np.float32(LINEAR)
    return result


@kernel(fastmath=SUMS_IN_ANY_ORDER)
def product(left, right):
    """Return left @ right.T, for `left` float32[m, k] and `right` float32[n, k]."""
    m, inner = left.shape
    n = len(right)
    result = np.empty((m, n), np.float32)
    for i in range(0, m, 2):
        next_i = min(i + 1, m - 1)
        for j in range(0, n, 2):  # 2 x 2 tiles use each loaded value twice
            next_j = min(j + 1, n - 1)
            a = b = c = d = np.float32(0)
            for k in range(inner):
                a += left[i, k] * right[j, k]
                b += left[i, k] * right[next_j, k]
                c += left[next_i, k] * right[j, k]
                d += left[next_i, k] * right[next_j, k]
            result[i, j], result[i, next_j], result[next_i, j], result[next_i, next_j] = a, b, c, d
    return result


@kernel(fastmath=SUMS_IN_ANY_ORDER)
def l2_norm(values):
    total = 0.0
    for i in range(values.size):
        total += np.float64(values[i]) * np.float64(values[i])
    return math.sqrt(total)
