"""Averages Adam's second moments between two members, from their row and column means.

Adam divides each gradient by the square root of its second moment. Opposing gradients of different members cancel in
the averaged model only if all members divide by the same numbers. A matrix V of second moments is close to the outer
product of its row means r and column means c (Adafactor, Shazeer & Stern 2018, arXiv 1804.04235). So each member sends
only these *factors*, and the receiver sets

    V = (V + mean(V) (r / mean(r)) (c / mean(c))^T) / 2

This leaves the mean of V unchanged. So it does not matter if the peer scales its loss differently, or if its optimizer
has made a different number of steps.
"""

from collections.abc import Iterator

import numpy as np

from gossip.codec.projections import Group
from gossip.kernels.matrix_means import average_with_outer_product, row_and_column_means
from gossip.rule.layout import Floats

# Each mean is encoded as one byte on a logarithmic scale. The code 255 stands for the largest row or column mean, and
# the code 0 marks a tensor without gradients.
CODES_PER_OCTAVE = 8
_VALUE_OF_CODE = np.exp2((np.arange(256, dtype=np.float32) - 255) / CODES_PER_OCTAVE)


def encode(second_moments: Floats, group: Group) -> bytes:
    """Encode the row and column means of a group's second moments in `group.factor_bytes` bytes.

    `second_moments` is the flat vector of the whole model's second moments.
    """
    pairs = map(row_and_column_means, _matrices(second_moments, group))
    return b"".join(_encode_means(means) for pair in pairs for means in pair)


def average(second_moments: Floats, group: Group, factors: bytes) -> None:
    """Average `second_moments` in place with a peer's encoded factors. Any bytes of the right length are valid."""
    codes = np.frombuffer(factors, np.uint8)
    for matrix in _matrices(second_moments, group):
        row_codes, column_codes, codes = np.split(codes, [len(matrix), sum(matrix.shape)])
        if row_codes.any():
            rows = _VALUE_OF_CODE[row_codes]
            columns = _VALUE_OF_CODE[column_codes]
            own_mean = row_and_column_means(matrix)[0].mean()
            average_with_outer_product(matrix, rows / rows.mean() * own_mean, columns / columns.mean())


def _matrices(second_moments: Floats, group: Group) -> Iterator[Floats]:
    for start, rows, columns, _ in group.shapes.tolist():
        yield second_moments[group.span][start : start + rows * columns].reshape(rows, columns)


def _encode_means(means: Floats) -> bytes:
    largest = means.max()
    if not 0.0 < largest < np.inf:
        return bytes(means.size)
    octaves = np.log2(np.maximum(means / largest, _VALUE_OF_CODE[1]))
    return bytes(np.rint(255 + CODES_PER_OCTAVE * octaves).astype(np.uint8))
