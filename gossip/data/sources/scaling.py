"""Scales the columns of a table to float32 features: the middle 98 % of a column's values fill the range from 0 to 1.

Values outside that range keep their order, but are drawn towards it: one that is t widths beyond an end comes to lie
t / (1 + t / REACH) beyond it. So a model can tell the ages 60 and 70 apart though the first table ended at 40, and an
outlier of 1e9 does no more harm than one of 100.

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

SIDE_MAX = 1024  # of an image: wider tables are folded into rows
MIDDLE = (1, 99)  # percentiles
PIXELS_LEAST = 64  # columns that fill a square may be pixels from 8 x 8 on
# A column with one number has no range, so it gets this much on both sides. No measured range is as wide by chance.
AROUND_CONSTANT = 0.5 + 2**-21

Column = tuple[str, float, float]  # name, and the usual range: the numbers that become 0 and 1


def fills_image(columns: int) -> bool:
    """Whether so many numbers may be the pixels of a square image, in grey or colour."""
    return columns >= PIXELS_LEAST and (isqrt(columns) ** 2 == columns or isqrt(columns // 3) ** 2 * 3 == columns)


def images_of(features: Iterable[tuple[str, NDArray[np.float64]]]) -> tuple[tuple[Column, ...], NDArray[np.float32]]:
    """(the columns with their scales, the rows as a model reads them): see `scaled`.

    features: name, and a number for each row, NaN where it is missing. They are read one after the other, so they need
    not all be in memory.
    """
    columns, found = [], []
    for name, values in features:
        low, high = _range(values)
        columns.append((name, low, high))
        found.append(_scaled(values, low, high, "float32"))
    if not columns:
        return (), np.zeros((0, 1, 1, 1), np.float32)
    return tuple(columns), _folded(np.stack(found, axis=1))


def scaled(table: NDArray[np.float64], columns: Sequence[Column], dtype: Dtype = "float32") -> Inputs:
    """Rows as a model reads them, dtype[n, height, width, 1]. table: float64[n, columns], NaN for a missing number."""
    found = [_scaled(values, low, high, dtype) for values, (_, low, high) in zip(table.T, columns, strict=True)]
    return _folded(np.stack(found, axis=1))


def as_levels(features: NDArray[np.floating]) -> NDArray[np.uint8]:
    """Features as pixels: clipped to 0 to 1, in 256 levels."""
    return np.rint(255 * np.clip(features, 0, 1)).astype(np.uint8)


def share_of(feature: float) -> float:
    """Where the number that became this feature lies: 0 and 1 are the ends of its range. Infinite at REACH."""
    inside = min(max(feature, 0.0), 1.0)
    beyond = feature - inside
    return inside + (beyond / (1 - abs(beyond) / REACH) if abs(beyond) < REACH else beyond * inf)


def constant_of(low: float, high: float) -> float | None:
    """The number that all rows had, if this range is that of a constant column; else None."""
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
    # Rounding to float32 may cross the border between two levels. `as_levels` must give what the numbers would.
    off = as_levels(shares).astype(np.int16) - as_levels(features)
    features[off != 0] += np.float32(2e-7) * off[off != 0]
    return features


def _folded(rows: Inputs) -> Inputs:
    """[n, columns] as images, with zeros where the last line is not full."""
    height, width = sides_of(rows.shape[1])
    if lacking := height * width - rows.shape[1]:
        rows = np.pad(rows, ((0, 0), (0, lacking)))
    return rows.reshape(-1, height, width, 1)


def sides_of(columns: int) -> tuple[int, int]:
    """(height, width) of the image that a row with so many numbers becomes."""
    height = max(1, -(-columns // SIDE_MAX))
    return height, -(-columns // height)


def percentiles(values: NDArray[np.float64], shares: Sequence[float]) -> list[float]:
    """Exactly as np.percentile has them, in a third of the time. values: sorted, finite, one at least."""
    places = np.array(shares) / 100 * (len(values) - 1)
    before = np.floor(places).astype(np.int64)
    after = np.minimum(before + 1, len(values) - 1)
    steps, part = values[after] - values[before], places - before
    return np.where(part < 0.5, values[before] + steps * part, values[after] - steps * (1 - part)).tolist()


def _range(values: NDArray[np.float64]) -> tuple[float, float]:
    """The middle of the values; all of them where that is one number, or where there are only two."""
    known = np.sort(values[np.isfinite(values)])
    if not len(known):
        return 0.0, 1.0
    low, high = percentiles(known, MIDDLE)
    if low == high or ((known == known[0]) | (known == known[-1])).all():
        low, high = known[[0, -1]].tolist()
    return (low, high) if high > low else (low - AROUND_CONSTANT, low + AROUND_CONSTANT)
