"""Scales the columns of a table to images: the middle 98 % of a column's values fill the range from black to white."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import isqrt

import numpy as np
from numpy.typing import NDArray

SIDE_MAX = 1024  # of an image: wider tables are folded into rows
MIDDLE = (1, 99)  # percentiles
PIXELS_LEAST = 64  # columns that fill a square may be pixels from 8 x 8 on

Column = tuple[str, float, float]  # name, the numbers that become 0 and 255


def fills_image(columns: int) -> bool:
    """Whether so many numbers may be the pixels of a square image, in grey or colour."""
    return columns >= PIXELS_LEAST and (isqrt(columns) ** 2 == columns or isqrt(columns // 3) ** 2 * 3 == columns)


def images_of(features: Iterable[tuple[str, NDArray[np.float64]]]) -> tuple[tuple[Column, ...], NDArray[np.uint8]]:
    """(the columns with their scales, the images of the rows): see `scaled`.

    features: name, and a number for each row, NaN where it is missing. They are read one after the other, so they need
    not all be in memory.
    """
    columns, pixels = [], []
    for name, values in features:
        low, high = _range(values)
        columns.append((name, low, high))
        pixels.append(_pixels(values, low, high))
    if not columns:
        return (), np.zeros((0, 1, 1, 1), np.uint8)
    return tuple(columns), _folded(np.stack(pixels, axis=1))


def scaled(table: NDArray[np.float64], columns: Sequence[Column]) -> NDArray[np.uint8]:
    """The images of rows, uint8[n, height, width, 1]. table: float64[n, columns], NaN where a number is missing."""
    pixels = [_pixels(values, low, high) for values, (_, low, high) in zip(table.T, columns, strict=True)]
    return _folded(np.stack(pixels, axis=1))


def _pixels(values: NDArray[np.float64], low: float, high: float) -> NDArray[np.uint8]:
    shares = (values - low) / (high - low)
    shares[np.isnan(shares)] = 0.5
    return np.rint(255 * np.clip(shares, 0, 1)).astype(np.uint8)


def _folded(pixels: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """uint8[n, columns] as images, with zeros where the last line is not full."""
    height, width = sides_of(pixels.shape[1])
    if lacking := height * width - pixels.shape[1]:
        pixels = np.pad(pixels, ((0, 0), (0, lacking)))
    return pixels.reshape(-1, height, width, 1)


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
    found: list[float] = np.where(
        part < 0.5, values[before] + steps * part, values[after] - steps * (1 - part)
    ).tolist()
    return found


def _range(values: NDArray[np.float64]) -> tuple[float, float]:
    """What becomes 0 and 255: the middle of the values, or all of them where that is one number."""
    known = np.sort(values[np.isfinite(values)])
    if not len(known):
        return 0.0, 1.0
    low, high = percentiles(known, MIDDLE)
    if low == high:
        low, high = known[[0, -1]].tolist()
    return (low, high) if high > low else (low - 0.5, low + 0.5)
