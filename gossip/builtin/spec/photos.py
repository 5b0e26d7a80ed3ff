"""Chooses a backbone for the user's photos, and wraps a data source so that it yields their features."""

import contextlib
import statistics
import time
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones import weights
from gossip.builtin.backbones.cache import FeatureCache
from gossip.builtin.backbones.catalog import BACKBONES, NONE, Backbone
from gossip.builtin.backbones.extractor import Extractor
from gossip.data.images import Fit, Shape
from gossip.data.sources.source import Photos, Reader, Source
from gossip.errors import DataError, GossipError, SpecError
from gossip.platforms.limits import available_cores

PHOTO_SIDE_MIN = 64  # images whose median shorter side has fewer pixels get no backbone by default
EXTRACTION_BUDGET_S = 600.0  # the most accurate backbone within this time is chosen, or else the fastest
# The number of photos that are sampled to estimate the image size and the cache hit rate.
SAMPLE_SIZE = 50
# To estimate the extraction time, at most this many photos are looked up in the cache.
CACHE_LOOKUPS_MAX = 500
# To estimate the extraction time, at most this many uncached photos are processed and timed.
TIMED_PHOTOS = 7
# The CPU benchmark multiplies square matrices of this size, this many times.
BENCHMARK_MATRIX_SIZE = 384
BENCHMARK_REPEATS = 5


@dataclass(frozen=True, slots=True)
class Choice:
    """The chosen backbone, or None to train on the raw inputs, and an optional message for the user."""

    backbone: Backbone | None = None
    note: str = ""


def choose(source: Source, requested: str = "") -> Choice:
    """Choose the backbone for these data, and download its weights if necessary. Raises GossipError.

    `requested` is a backbone's name, a folder with its weights, "none", or "" for the best one that is fast enough.
    The choice never depends on whether a download succeeds.
    """
    if requested:
        backbone = requested_backbone(requested)
        if backbone is None:
            return Choice()
        if source.dtype != "uint8" or source.columns:
            raise SpecError(
                f"--backbone {requested}: a backbone reads photos, but these data are a table; omit --backbone"
            )
        weights.fetch(backbone)
        return Choice(backbone, _backbone_notice(backbone))
    if not are_photos(source):
        return Choice()
    candidates = [*BACKBONES.values()]  # the most accurate first
    best = candidates[0]
    seconds = {candidate: expected_seconds(source, candidate) for candidate in candidates}
    backbone = next(
        (candidate for candidate in candidates if seconds[candidate] <= EXTRACTION_BUDGET_S),
        min(candidates, key=seconds.__getitem__),
    )
    reason = (
        f"; {best.name} is more accurate, but would take {seconds[best] / 60:,.0f} min here" if backbone != best else ""
    )
    try:
        weights.fetch(backbone)
    except weights.WeightsError as error:
        alternatives = [
            f"--backbone {candidate.name} is here already"
            for candidate in candidates
            if candidate != backbone and weights.is_available_locally(candidate)
        ]
        alternatives.append(f"--backbone {NONE} trains from scratch, which is far less accurate on photos")
        raise weights.WeightsError("; ".join([str(error), *alternatives])) from error
    return Choice(backbone, f"{_backbone_notice(backbone)}{reason}; --backbone {NONE} trains from scratch")


def requested_backbone(requested: str) -> Backbone | None:
    """Return the backbone that the option --backbone names; None for "none". Raises GossipError."""
    try:
        return weights.resolve_backbone(requested)
    except SpecError as error:
        raise SpecError(f"--backbone {requested}: {str(error).removeprefix(f'{requested}: ')}") from error


def _backbone_notice(backbone: Backbone) -> str:
    return f"starting from the pretrained network {backbone.name} ({backbone.repository}, {backbone.licence})"


def are_photos(source: Source) -> bool:
    """Return whether the source holds images that are large enough for a backbone to be the default."""
    if source.columns or source.dtype != "uint8":
        return False
    sides = [min(shape[:2]) for shape in source.shapes(SAMPLE_SIZE)]
    return bool(sides) and statistics.median(sides) >= PHOTO_SIDE_MIN


def expected_seconds(source: Source, backbone: Backbone) -> float:
    """Estimate the seconds needed to compute the uncached features on all cores, without loading the backbone."""
    indices = source.evenly_spaced_indices(SAMPLE_SIZE)
    uncached = sum(map(_Features(source.reader, backbone).is_uncached, indices))
    return uncached / len(indices) * len(source.items) * backbone.gflop / (gflops() * available_cores())


def forecast_of_features(source: Source) -> str:
    """Return a message with the number of uncached photos and the estimated time to compute their features.

    `source` must come from `with_backbone`. A few photos are processed to measure the speed. Raises GossipError.
    """
    photos = source.photos
    count = len(source.items)
    assert photos is not None
    sampled_indices = range(0, count, -(-count // CACHE_LOOKUPS_MAX))
    uncached = [index for index in sampled_indices if photos.is_uncached(index)]
    if not uncached:
        return f"{count:,} photos; reading their {photos.backbone} features from the cache"
    photos.load()
    timings = []
    for index in uncached[:: -(-len(uncached) // TIMED_PHOTOS)]:
        started_at = time.perf_counter()
        with contextlib.suppress(DataError, OSError):  # these errors are reported when the data set is prepared
            source.reader.pixels(index, source.reader.shape(index), "photo")
        timings.append(time.perf_counter() - started_at)
    uncached_count = round(len(uncached) / len(sampled_indices) * count)
    # Use the median, because the first photo's time may include compiling kernels.
    seconds = max(1, round(statistics.median_low(timings) * uncached_count / available_cores()))
    about = "about " if len(sampled_indices) < count else ""
    subject = "their features" if uncached_count == count else f"the features of {about}{uncached_count:,} of them"
    duration = f"{seconds} s" if seconds < 120 else f"{seconds / 60:,.0f} min"
    return (
        f"{count:,} photos; computing {subject} with {photos.backbone}, once, in about {duration}; "
        "Ctrl-C keeps the progress so far"
    )


def gflops() -> float:
    """Measure one core's GFLOP/s. This uses CPU time, so other programs do not affect the result."""
    matrix = np.ones((BENCHMARK_MATRIX_SIZE, BENCHMARK_MATRIX_SIZE), np.float32)
    seconds = []
    for _ in range(BENCHMARK_REPEATS):
        started_at = time.process_time()
        np.matmul(matrix, matrix.copy())
        seconds.append(time.process_time() - started_at)
    return 2 * BENCHMARK_MATRIX_SIZE**3 / 1e9 / max(statistics.median(seconds), 1e-4)


def with_backbone(source: Source, backbone: Backbone) -> Source:
    """Return a source that yields each photo's backbone features instead of its pixels. The features are cached."""
    reader = _Features(source.reader, backbone)
    photos = Photos(source.reader, backbone.name, backbone.sha256, reader.load, reader.is_uncached)
    return replace(source, reader=reader, dtype="float32", photos=photos)


class _Features:
    """A `Reader` that wraps a reader of photos. Its `pixels` method returns backbone features instead of pixels."""

    def __init__(self, photos: Reader, backbone: Backbone) -> None:
        self._photos, self._backbone = photos, backbone
        self._extractor = Extractor(backbone)
        self._cache = FeatureCache(backbone)

    def load(self) -> None:
        """Load the backbone. Failures raise a plain GossipError, since callers treat DataError as a bad photo."""
        try:
            self._extractor.load()
        except DataError as error:
            raise GossipError(str(error)) from error

    def is_uncached(self, index: int) -> bool:
        """Return whether a photo is readable and its features are not cached."""
        try:
            return self._cache.get(self.content(index)) is None
        except DataError:
            return False

    def shape(self, index: int) -> Shape:
        return 1, self._backbone.features, 1

    def content(self, index: int) -> bytes:
        return self._photos.content(index)

    def pixels(self, index: int, shape: Shape, fit: Fit) -> NDArray[np.float32]:
        """Return a photo's features, computing and caching them if needed. Raises OSError if caching fails."""
        content = self.content(index)
        features = self._cache.get(content)
        if features is None:
            pixels = self._photos.pixels(index, self._backbone.shape, "photo")
            self.load()
            features = self._extractor.features(pixels)
            self._cache.put(content, features)
        return features
