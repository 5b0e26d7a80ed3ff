"""Converts the inputs of `predict` to backbone features.

The inputs may be image files, pixel arrays of any size, or precomputed features.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from gossip.builtin.backbones.extractor import Extractor, Photo
from gossip.data.sources.arrays import as_pixels
from gossip.data.sources.listed_photos import CHANNELS, as_photo
from gossip.errors import DataError

NORM_TOLERANCE = 0.01  # allowed deviation from unit norm; enough for features stored as float16


def as_features(inputs: Any, extractor: Extractor) -> NDArray[np.float32]:
    """Return float32[n, 1, features, 1] for any input that `TrainedModel.predict` accepts. Raises DataError."""
    if hasattr(inputs, "__array__"):
        inputs = np.asarray(inputs)
        if _are_features(inputs, extractor.backbone.features):
            return np.ascontiguousarray(inputs, np.float32).reshape(len(np.atleast_2d(inputs)), 1, -1, 1)
    return extractor.batch_features(_photos(inputs))


def _are_features(values: NDArray[Any], count: int) -> bool:
    """Return whether an array holds feature vectors of size `count`. Raises DataError for malformed features."""
    if values.dtype.kind != "f" or not values.size:
        return False
    # The shapes [1, features, 1] and [n, 1, features, 1] always mean features.
    if values.shape[-3::2] == (1, 1) and values.ndim in (3, 4):
        if values.shape[-2] != count or not np.isfinite(values).all():
            raise DataError(f"features: {list(values.shape)}, expected [n, 1, {count}, 1], and only finite numbers")
        return True
    if values.ndim > 2 or values.shape[-1:] != (count,):
        return False
    # A greyscale photo could have the same shape as a batch of features, but only features have rows of unit norm.
    norms = np.linalg.norm(values.astype(np.float32, copy=False), axis=-1)
    return bool((abs(norms - 1) < NORM_TOLERANCE).all())


def _photos(inputs: Any) -> Sequence[Photo]:
    if isinstance(inputs, str | Path | bytes | Image.Image):
        return [as_photo(inputs, "images")]
    if isinstance(inputs, np.ndarray) and inputs.dtype.kind in "OU":  # paths, or images of different sizes
        inputs = [*np.atleast_1d(inputs)]
    if isinstance(inputs, np.ndarray):
        is_single_image = inputs.ndim <= 2 or (inputs.ndim == 3 and inputs.shape[2] in CHANNELS)
        if not is_single_image and inputs.ndim == 3 and len(inputs) in CHANNELS[1:]:
            raise DataError(
                f"images: {list(inputs.shape)} may be {len(inputs)} grey photos, or one photo with its channels first; "
                "give images[..., None] for grey photos, or images[None] for one photo"
            )
        return [as_photo(inputs, "images")] if is_single_image else [*as_pixels(inputs, "images")]
    if not isinstance(inputs, Sequence) or not inputs:
        description = "none" if isinstance(inputs, Sequence) else f"a {type(inputs).__name__}"
        raise DataError(f"images: {description}; expected a picture file or an array of pixels, or a list of them")
    return [as_photo(image, f"images[{number}]") for number, image in enumerate(inputs)]
