"""Caches each photo's features on disk, so that they are computed only once.

Each photo has its own cache file, named by the hash of its content. So processes need no lock, even on a network file
system, and an interrupted process loses only the photos that it was working on.
"""

import hashlib
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones.catalog import Backbone
from gossip.data.store import cache_folder
from gossip.util.atomic_files import write_atomically

CACHE_VERSION = 1  # the cache's version: increase it when pixels or features are computed differently
NORM_TOLERANCE = 1e-3  # features have unit norm, so a file whose squared norm is further from 1 than this is damaged


class FeatureCache:
    """The features that one backbone has computed on this machine."""

    def __init__(self, backbone: Backbone) -> None:
        self._folder = cache_folder() / "features" / f"{backbone.name}-{backbone.sha256[:8]}-{CACHE_VERSION}"
        self._bytes = 4 * backbone.features

    def get(self, content: bytes) -> NDArray[np.float32] | None:
        """Return the features, float32[1, features, 1], for a photo's bytes, or None if they are missing or damaged."""
        try:
            stored = self._path(content).read_bytes()
        except OSError:
            return None
        if len(stored) != self._bytes:
            return None
        features = np.frombuffer(stored, "<f4").reshape(1, -1, 1)
        with np.errstate(all="ignore"):
            return features if abs(np.square(features).sum() - 1) < NORM_TOLERANCE else None

    def put(self, content: bytes, features: NDArray[np.float32]) -> None:
        """Store a photo's features, which must have unit norm. Raises OSError."""
        path = self._path(content)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, features.astype("<f4").tobytes(), durable=False)

    def _path(self, content: bytes) -> Path:
        name = hashlib.sha256(content).hexdigest()
        return self._folder / name[:2] / name[2:32]
