"""Reads photos in parallel for a trained model, with bounded prefetching, and continues past unreadable files."""

from collections import deque
from collections.abc import Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones.cache import FeatureCache
from gossip.builtin.backbones.extractor import Extractor
from gossip.data.chunks import Inputs
from gossip.data.sources.preparing import Report
from gossip.data.sources.source import Reader
from gossip.errors import DataError
from gossip.platforms.limits import available_cores

PREFETCH_PER_CORE = 8  # photos queued per core, so that one large file does not leave other cores idle


def read_all(read: Callable[[int], Inputs], count: int, report: Report) -> Generator[Inputs | str]:
    """Yield read(0) to read(count - 1) in order. If a call raises DataError, yield its message instead.

    `report(done, count)` is called with the progress after each photo.
    """

    def attempt(index: int) -> Inputs | str:
        try:
            return read(index)
        except DataError as error:
            return str(error)

    cores = available_cores()
    pool = ThreadPoolExecutor(cores)
    pending = deque[Future[Inputs | str]]()
    try:
        for done in range(count):
            while len(pending) < min(PREFETCH_PER_CORE * cores, count - done):
                pending.append(pool.submit(attempt, done + len(pending)))
            sample = pending.popleft().result()
            report(done + 1, count)
            yield sample
    finally:
        pool.shutdown(cancel_futures=True)


def cached_features(photos: Reader, extractor: Extractor) -> Callable[[int], NDArray[np.float32]]:
    """Return a function that gives a photo's features by its index. Raises DataError if the weights cannot be loaded.

    The features are cached, so an interrupted command resumes where it stopped.
    """
    extractor.load()  # fail here, so that missing weights are not reported as unreadable photos
    cache = FeatureCache(extractor.backbone)

    def features(index: int) -> NDArray[np.float32]:
        content = photos.content(index)
        vector = cache.get(content)
        if vector is None:
            vector = extractor.features(photos.pixels(index, extractor.backbone.shape, "photo"))
            with suppress(OSError):  # a full or read-only disk only costs time
                cache.put(content, vector)
        return vector

    return features
