"""Reads and changes a matrix of Adam's second moments, in one pass each (rule/factored_moments.py)."""

import numpy as np

from gossip.kernels.compiling import kernel


@kernel(fastmath={"reassoc"})
def row_and_column_means(matrix):
    """Return the means of the rows and of the columns of a float32 matrix in C order."""
    rows, columns = matrix.shape
    row_means = np.empty(rows, np.float32)
    column_means = np.zeros(columns, np.float32)
    for i in range(rows):
        total = np.float32(0.0)
        for c in range(columns):
            total += matrix[i, c]
            column_means[c] += matrix[i, c]
        row_means[i] = total / columns
    for c in range(columns):
        column_means[c] /= rows
    return row_means, column_means


@kernel
def average_with_outer_product(matrix, rows, columns):
    """Set `matrix` to (matrix + rows columns^T) / 2. All are float32."""
    for i in range(rows.size):
        row = rows[i]
        for c in range(columns.size):
            matrix[i, c] = np.float32(0.5) * (matrix[i, c] + row * columns[c])
