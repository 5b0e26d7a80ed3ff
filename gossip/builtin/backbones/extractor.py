"""Turns photos into feature vectors with a frozen, pretrained network (a backbone)."""

import importlib
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import Backbone
from gossip.data.images import read_image, resize_pixels
from gossip.platforms.limits import available_cores

Photo = str | Path | bytes | NDArray[np.uint8]
"""A picture file, by its path or its content; or uint8[height, width, 1 or 3] of any size."""


class Network(Protocol):
    """A backbone's forward pass. The constructor takes the result of `weights.tensors`."""

    def features(self, pixels: NDArray[np.uint8]) -> NDArray[np.float32]:
        """Return float32[features] for uint8[side, side, 3]. Is thread-safe, uses one core, and releases the GIL."""


class Extractor:
    """A backbone that is loaded when it is first needed. Several threads may use it at once."""

    def __init__(self, backbone: Backbone) -> None:
        self.backbone = backbone
        self._network: Network | None = None
        self._load_lock = threading.Lock()

    def load(self) -> Network:
        """Return the network, downloading and reading its weights if necessary. Raises DataError."""
        with self._load_lock:
            if self._network is None:
                tensors = weights.tensors(self.backbone)
                self._network = importlib.import_module(self.backbone.module).Network(tensors)
            return self._network

    def pixels(self, photo: Photo) -> NDArray[np.uint8]:
        """Return the backbone's input: the upright photo's centre crop, uint8[side, side, 3]. Raises DataError."""
        if isinstance(photo, np.ndarray):
            return resize_pixels(photo, self.backbone.shape, "photo")
        return read_image(photo, self.backbone.shape, fit="photo")

    def features(self, photo: Photo) -> NDArray[np.float32]:
        """Return a photo's features, float32[1, features, 1], with unit norm. Raises DataError."""
        features = self.load().features(np.ascontiguousarray(self.pixels(photo)))
        norm = max(float(np.linalg.norm(features)), 1e-12)
        return (features / np.float32(norm)).reshape(1, -1, 1)

    def batch_features(self, photos: Iterable[Photo]) -> NDArray[np.float32]:
        """Return the features of n photos, float32[n, 1, features, 1], using all cores. Raises DataError."""
        self.load()
        pool = ThreadPoolExecutor(available_cores())
        try:
            return np.stack(list(pool.map(self.features, photos)))
        finally:
            pool.shutdown(cancel_futures=True)
