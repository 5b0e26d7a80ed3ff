"""Scales the columns of a table to float32 features: the middle 98 % of a column's values fill the range from 0 to 1.

Values outside that range are compressed monotonically: a value t range widths beyond an end is mapped to
t / (1 + t / REACH) beyond it. A model can thus distinguish ages 60 and 70 even if the original table ended at 40, while
an outlier of 1e9 does no more harm than one of 100.

Data and models of versions before 0.4.0 have pixels in place of features: clipped to the range, in 256 levels.
models/onnx.py and the board's draw.js compute both in the same way.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf, isclose, isqrt

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.recipes import Dtype
from gossip.util.table_scale import REACH, SHARE_MAX

SIDE_MAX = 1024  # maximum image width; a longer feature vector wraps into several image rows
MIDDLE = (1, 99)  # percentiles
PIXELS_LEAST = 64  # the smallest flattened image that is recognised is 8 x 8
# Half-width of the range given to a constant column. The small offset distinguishes it from any measured range.
AROUND_CONSTANT = 0.5 + 2**-21

Column = tuple[str, float, float]  # name, and the usual range: the numbers that become 0 and 1


def fills_image(columns: int) -> bool:
    """Return whether this number of columns could be a flattened square image, in grey or colour."""
    return columns >= PIXELS_LEAST and (isqrt(columns) ** 2 == columns or isqrt(columns // 3) ** 2 * 3 == columns)


def images_of(features: Iterable[tuple[str, NDArray[np.float64]]]) -> tuple[tuple[Column, ...], NDArray[np.float32]]:
    """Fit a range to each feature and scale the table.

    Args:
        features: (name, values) pairs with NaN for missing values. They are consumed one at a time to save memory.

    Returns:
        The features' names and ranges, and the model inputs in the format of `scaled`.
    """
    columns = []
    found = []
    for name, values in features:
        low, high = _range(values)
        columns.append((name, low, high))
        found.append(_scaled(values, low, high, "float32"))
    if not columns:
        return (), np.zeros((0, 1, 1, 1), np.float32)
    return tuple(columns), _folded(np.stack(found, axis=1))


def scaled(table: NDArray[np.float64], columns: Sequence[Column], dtype: Dtype = "float32") -> Inputs:
    """Scale rows to model inputs, using existing ranges.

    Args:
        table: float64[n, columns], with NaN for missing values.
        columns: Each feature's name and range.
        dtype: The type of the model's inputs.

    Returns:
        An array of shape [n, height, width, 1].
    """
    found = [_scaled(values, low, high, dtype) for values, (_, low, high) in zip(table.T, columns, strict=True)]
    return _folded(np.stack(found, axis=1))


def as_levels(features: NDArray[np.floating]) -> NDArray[np.uint8]:
    """Clip features to [0, 1] and quantise them to uint8."""
    return np.rint(255 * np.clip(features, 0, 1)).astype(np.uint8)


def share_of(feature: float) -> float:
    """Undo the outlier compression: return the linear position in the range, whose ends are 0 and 1.

    The result is infinite for a feature that lies REACH or more outside [0, 1].
    """
    inside = min(max(feature, 0.0), 1.0)
    beyond = feature - inside
    return inside + (beyond / (1 - abs(beyond) / REACH) if abs(beyond) < REACH else beyond * inf)


def constant_of(low: float, high: float) -> float | None:
    """Return the value of a constant column from its range, or None if the column was not constant."""
    is_constant = isclose(high - low, 2 * AROUND_CONSTANT, rel_tol=0, abs_tol=1e-8)
    return round((low + high) / 2, 14) if is_constant else None


def _scaled(values: NDArray[np.float64], low: float, high: float, dtype: Dtype) -> Inputs:
    with np.errstate(over="ignore"):
        shares = np.clip((values - low) / (high - low), -SHARE_MAX, SHARE_MAX)
    shares[np.isnan(shares)] = 0.5
    if dtype == "uint8":
        return as_levels(shares)
    inside = np.clip(shares, 0, 1)
    beyond = shares - inside
    features = (inside + beyond / (1 + np.abs(beyond) / REACH)).astype(np.float32)
    # Rounding to float32 may change the uint8 level. Nudge such values so that they quantise like the originals.
    off = as_levels(shares).astype(np.int16) - as_levels(features)
    features[off != 0] += np.float32(2e-7) * off[off != 0]
    return features


def _folded(rows: Inputs) -> Inputs:
    """Reshape [n, columns] to [n, height, width, 1], padding the last image row with zeros."""
    height, width = sides_of(rows.shape[1])
    if lacking := height * width - rows.shape[1]:
        rows = np.pad(rows, ((0, 0), (0, lacking)))
    return rows.reshape(-1, height, width, 1)


def sides_of(columns: int) -> tuple[int, int]:
    """Return the (height, width) of the image that holds this number of features."""
    height = max(1, -(-columns // SIDE_MAX))
    return height, -(-columns // height)


def percentiles(values: NDArray[np.float64], shares: Sequence[float]) -> list[float]:
    """Compute the same result as np.percentile in a third of the time, for sorted, finite, non-empty `values`."""
    places = np.array(shares) / 100 * (len(values) - 1)
    before = np.floor(places).astype(np.int64)
    after = np.minimum(before + 1, len(values) - 1)
    steps = values[after] - values[before]
    part = places - before
    return np.where(part < 0.5, values[before] + steps * part, values[after] - steps * (1 - part)).tolist()


def _range(values: NDArray[np.float64]) -> tuple[float, float]:
    """Return the 1st and 99th percentiles, or the extremes if those coincide or the column has only two values."""
    known = np.sort(values[np.isfinite(values)])
    if not len(known):
        return 0.0, 1.0
    low, high = percentiles(known, MIDDLE)
    if low == high or ((known == known[0]) | (known == known[-1])).all():
        low, high = known[[0, -1]].tolist()
    return (low, high) if high > low else (low - AROUND_CONSTANT, low + AROUND_CONSTANT)
