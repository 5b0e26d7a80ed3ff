"""A step of Muon: Nesterov's momentum, orthogonalised for each matrix of weights (Jordan et al. 2024, "Muon: an
optimizer for hidden layers in neural networks").

A few directions dominate a layer's gradient. Orthogonalising gives all directions about the same weight. The result is
scaled to the norm of Nesterov's step (grafting: Agarwal et al. 2020, arXiv 2002.11803), so both optimizers take the
same learning rate and weight decay.

Matrix products do not use NumPy, because its BLAS threads would compete with the training threads.
"""

import math

import numpy as np

from gossip.kernels.compiling import kernel

# The location of a row-major weight matrix in the flat parameter vector.
MATRIX = np.dtype([("start", np.int64), ("rows", np.int64), ("columns", np.int64)])
# The iteration count and the polynomial's coefficients of Jordan's Newton-Schulz iteration. The iteration maps singular
# values above 1/500 of the matrix's norm to between 0.68 and 1.21.
ITERATIONS = 5
LINEAR_COEFFICIENT = 3.4445
CUBIC_COEFFICIENT = -4.775
QUINTIC_COEFFICIENT = 2.0315
FASTMATH_FLAGS = {"reassoc", "contract"}  # LLVM may reorder sums and use fused multiply-adds


@kernel
def step(matrices, x, gradient, momentum, learning_rate, beta, weight_decay):
    """Apply one Muon step to the given weight matrices, in place.

    Args:
        matrices: MATRIX records that locate the matrices in the vectors.
        x: float32[>= dim], the parameters.
        gradient: float32[>= dim]. It is overwritten within the matrices.
        momentum: float32[>= dim], the momentum buffer.
        learning_rate: The learning rate.
        beta: The momentum coefficient, below 1.
        weight_decay: The weight decay, scaled to have the same effect as with Nesterov's momentum.
    """
    decay_factor = np.float32(max(0.0, 1 - learning_rate * weight_decay / (1 - beta)))
    learning_rate, beta = np.float32(learning_rate), np.float32(beta)
    for matrix_index in range(matrices.size):
        start = matrices[matrix_index].start
        rows = matrices[matrix_index].rows
        columns = matrices[matrix_index].columns
        part = slice(start, start + rows * columns)
        weights = x[part]
        update = gradient[part]
        velocity = momentum[part]
        for i in range(update.size):
            velocity[i] = beta * velocity[i] + update[i]
            update[i] += beta * velocity[i]
        orthogonalise(update, rows, columns)
        for i in range(update.size):
            weights[i] = decay_factor * weights[i] - learning_rate * update[i]


@kernel
def orthogonalise(values, rows, columns):
    """Make the singular values of a matrix about equal, in place, and keep its norm. values: float32[rows * columns].

    Each iteration is X <- p(X X') X, where p is `polynomial` and X' is the transpose. The loop updates only the small
    Gram matrix X X' and the product of the factors p(X X'). X is multiplied by that product once, at the end.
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
    gram = matmul_transposed(wide, wide)
    total_factor = polynomial(gram)
    factor = total_factor
    # Transposing the second argument has no effect in this loop, as these matrices are symmetric and commute.
    for _ in range(ITERATIONS - 1):
        gram = matmul_transposed(matmul_transposed(factor, gram), factor)
        factor = polynomial(gram)
        total_factor = matmul_transposed(factor, total_factor)
    result = (
        matmul_transposed(total_factor, tall) if rows <= columns else matmul_transposed(tall, total_factor)
    ).ravel()
    scale = np.float32(norm / l2_norm(result))
    for i in range(values.size):
        values[i] = scale * result[i]


@kernel
def polynomial(gram):
    """Return the Newton-Schulz polynomial p(gram), the factor of one iteration. `gram` is X X'."""
    result = matmul_transposed(gram, gram)
    for i in range(len(gram)):
        for j in range(len(gram)):
            result[i, j] = np.float32(QUINTIC_COEFFICIENT) * result[i, j] + np.float32(CUBIC_COEFFICIENT) * gram[i, j]
        result[i, i] += np.float32(LINEAR_COEFFICIENT)
    return result


@kernel(fastmath=FASTMATH_FLAGS)
def matmul_transposed(left, right):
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


@kernel(fastmath=FASTMATH_FLAGS)
def l2_norm(values):
    total = 0.0
    for i in range(values.size):
        total += np.float64(values[i]) * np.float64(values[i])
    return math.sqrt(total)
