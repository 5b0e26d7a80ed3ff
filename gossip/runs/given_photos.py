"""Converts inputs for a model with a backbone to features. Accepts files, arrays of any size, or ready features."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from gossip.backbones.extractor import Extractor, Photo
from gossip.data.sources.arrays import as_pixels
from gossip.data.sources.listed_photos import CHANNELS, as_photo
from gossip.errors import DataError

LENGTH_TOLERANCE = 0.01  # allowed deviation from unit norm; enough for features stored as float16


def as_features(given: Any, extractor: Extractor) -> NDArray[np.float32]:
    """Return float32[n, 1, features, 1] for any input that `TrainedModel.predict` accepts. Raises DataError."""
    if hasattr(given, "__array__"):
        given = np.asarray(given)
        if _are_features(given, extractor.backbone.features):
            return np.ascontiguousarray(given, np.float32).reshape(len(np.atleast_2d(given)), 1, -1, 1)
    return extractor.features_of_all(_photos(given))


def _are_features(values: NDArray[Any], count: int) -> bool:
    """Return whether an array holds feature vectors of size `count`. Raises DataError for malformed features."""
    if values.dtype.kind != "f" or not values.size:
        return False
    if values.shape[-3::2] == (1, 1) and values.ndim in (3, 4):
        if values.shape[-2] != count or not np.isfinite(values).all():
            raise DataError(f"features: {list(values.shape)}, expected [n, 1, {count}, 1], and only finite numbers")
        return True
    if values.ndim > 2 or values.shape[-1:] != (count,):
        return False
    lengths = np.linalg.norm(values.astype(np.float32, copy=False), axis=-1)  # a grey photo may be as wide
    return bool((abs(lengths - 1) < LENGTH_TOLERANCE).all())


def _photos(given: Any) -> Sequence[Photo]:
    if isinstance(given, str | Path | bytes | Image.Image):
        return [as_photo(given, "images")]
    if isinstance(given, np.ndarray) and given.dtype.kind in "OU":  # paths, or images of different sizes
        given = [*np.atleast_1d(given)]
    if isinstance(given, np.ndarray):
        is_one = given.ndim <= 2 or (given.ndim == 3 and given.shape[2] in CHANNELS)
        if not is_one and given.ndim == 3 and len(given) in CHANNELS[1:]:
            raise DataError(
                f"images: {list(given.shape)} may be {len(given)} grey photos, or one photo with its channels first; "
                "give images[..., None] for grey photos, or images[None] for one photo"
            )
        return [as_photo(given, "images")] if is_one else [*as_pixels(given, "images")]
    if not isinstance(given, Sequence) or not given:
        what = "none" if isinstance(given, Sequence) else f"a {type(given).__name__}"
        raise DataError(f"images: {what}; expected a picture file or an array of pixels, or a list of them")
    return [as_photo(each, f"images[{number}]") for number, each in enumerate(given)]
