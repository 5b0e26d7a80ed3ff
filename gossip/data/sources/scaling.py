"""Scales the columns of a table to float32 features: the middle 98 % of a column's values fill the range from 0 to 1.

Values outside that range are compressed monotonically: a value t range widths beyond an end is mapped to
t / (1 + t / OUTLIER_MARGIN) beyond it. A model can thus distinguish ages 60 and 70 even if the original table ended at
40, while an outlier of 1e9 does no more harm than an outlier of 100.

The constant OUTLIER_MARGIN is the furthest that a feature can lie outside [0, 1]. Rows are shaped like images, so that
image models can train on them.

Data and models from versions before 0.4.0 use uint8 features instead, which are clipped to the range. The ONNX export
(models/onnx.py) and the web dashboard (draw.js) implement the same two encodings.
"""

from collections.abc import Iterable, Sequence
from math import inf, isclose, isqrt

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.recipes import Dtype
from gossip.util.table_scale import OUTLIER_MARGIN, SCALED_VALUE_MAX

SIDE_MAX = 1024  # maximum image width; a longer feature vector wraps into several image rows
RANGE_PERCENTILES = (1, 99)  # the percentiles that are mapped to 0 and 1
PIXELS_MIN = 64  # the smallest flattened image that is recognised is 8 x 8
# Half-width of the range given to a constant column. The tiny excess over 0.5 lets `constant_from_range` tell this
# range from a measured one.
CONSTANT_HALF_WIDTH = 0.5 + 2**-21

Column = tuple[str, float, float]  # name, and the usual range: the numbers that become 0 and 1


def is_square_image_size(columns: int) -> bool:
    """Return whether this number of columns could be a flattened square image, in grey or colour."""
    return columns >= PIXELS_MIN and (isqrt(columns) ** 2 == columns or isqrt(columns // 3) ** 2 * 3 == columns)


def fit_and_scale(
    features: Iterable[tuple[str, NDArray[np.float64]]],
) -> tuple[tuple[Column, ...], NDArray[np.float32]]:
    """Fit a range to each feature and scale the table.

    Args:
        features: (name, values) pairs with NaN for missing values. They are consumed one at a time to save memory.

    Returns:
        The features' names and ranges, and the model inputs in the format of `scale_rows`.
    """
    columns = []
    scaled_columns = []
    for name, values in features:
        low, high = _range(values)
        columns.append((name, low, high))
        scaled_columns.append(_scale_column(values, low, high, "float32"))
    if not columns:
        return (), np.zeros((0, 1, 1, 1), np.float32)
    return tuple(columns), _reshape_to_images(np.stack(scaled_columns, axis=1))


def scale_rows(table: NDArray[np.float64], columns: Sequence[Column], dtype: Dtype = "float32") -> Inputs:
    """Scale rows to model inputs, using existing ranges.

    Args:
        table: float64[n, columns], with NaN for missing values.
        columns: Each feature's name and range.
        dtype: The type of the model's inputs.

    Returns:
        An array of shape [n, height, width, 1].
    """
    scaled_columns = [
        _scale_column(values, low, high, dtype) for values, (_, low, high) in zip(table.T, columns, strict=True)
    ]
    return _reshape_to_images(np.stack(scaled_columns, axis=1))


def quantise_features(features: NDArray[np.floating]) -> NDArray[np.uint8]:
    """Clip features to [0, 1] and quantise them to uint8."""
    return np.rint(255 * np.clip(features, 0, 1)).astype(np.uint8)


def position_in_range(feature: float) -> float:
    """Undo the outlier compression: return the linear position in the range, whose ends are 0 and 1.

    The result is infinite for a feature that lies OUTLIER_MARGIN or more outside [0, 1].
    """
    clipped = min(max(feature, 0.0), 1.0)
    excess = feature - clipped
    return clipped + (excess / (1 - abs(excess) / OUTLIER_MARGIN) if abs(excess) < OUTLIER_MARGIN else excess * inf)


def constant_from_range(low: float, high: float) -> float | None:
    """Return the value of a constant column from its range, or None if the column was not constant."""
    is_constant = isclose(high - low, 2 * CONSTANT_HALF_WIDTH, rel_tol=0, abs_tol=1e-8)
    return round((low + high) / 2, 14) if is_constant else None


def _scale_column(values: NDArray[np.float64], low: float, high: float, dtype: Dtype) -> Inputs:
    with np.errstate(over="ignore"):
        positions = np.clip((values - low) / (high - low), -SCALED_VALUE_MAX, SCALED_VALUE_MAX)
    positions[np.isnan(positions)] = 0.5
    if dtype == "uint8":
        return quantise_features(positions)
    clipped = np.clip(positions, 0, 1)
    excess = positions - clipped
    features = (clipped + excess / (1 + np.abs(excess) / OUTLIER_MARGIN)).astype(np.float32)
    # These features may later be quantised to uint8, and rounding to float32 may move a value to the next uint8 level.
    # Nudge such values back, so that they get the same level as the float64 positions.
    level_error = quantise_features(positions).astype(np.int16) - quantise_features(features)
    features[level_error != 0] += np.float32(2e-7) * level_error[level_error != 0]
    return features


def _reshape_to_images(rows: Inputs) -> Inputs:
    """Reshape [n, columns] to [n, height, width, 1], padding the last image row with zeros."""
    height, width = table_image_size(rows.shape[1])
    if padding := height * width - rows.shape[1]:
        rows = np.pad(rows, ((0, 0), (0, padding)))
    return rows.reshape(-1, height, width, 1)


def table_image_size(columns: int) -> tuple[int, int]:
    """Return the (height, width) of the image that holds this number of features."""
    height = max(1, -(-columns // SIDE_MAX))
    return height, -(-columns // height)


def percentiles(values: NDArray[np.float64], percents: Sequence[float]) -> list[float]:
    """Compute the same result as np.percentile in a third of the time, for sorted, finite, non-empty `values`."""
    positions = np.array(percents) / 100 * (len(values) - 1)
    before = np.floor(positions).astype(np.int64)
    after = np.minimum(before + 1, len(values) - 1)
    steps = values[after] - values[before]
    fraction = positions - before
    return np.where(fraction < 0.5, values[before] + steps * fraction, values[after] - steps * (1 - fraction)).tolist()


def _range(values: NDArray[np.float64]) -> tuple[float, float]:
    """Return the 1st and 99th percentiles, or the extremes if those coincide or the column has only two values."""
    finite_values = np.sort(values[np.isfinite(values)])
    if not len(finite_values):
        return 0.0, 1.0
    low, high = percentiles(finite_values, RANGE_PERCENTILES)
    if low == high or ((finite_values == finite_values[0]) | (finite_values == finite_values[-1])).all():
        low, high = finite_values[[0, -1]].tolist()
    return (low, high) if high > low else (low - CONSTANT_HALF_WIDTH, low + CONSTANT_HALF_WIDTH)
