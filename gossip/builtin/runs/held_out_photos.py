"""Loads evaluation data for a model with a backbone: the features of held-out photos, and their thumbnails.

To prepare data means to convert them to the binary files that training reads.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.runs.many_photos import cached_features, read_all
from gossip.builtin.runs.trained_model import TrainedModel
from gossip.builtin.spec.own_data import is_prepared
from gossip.data.class_names import same_class
from gossip.data.images import Shape, read_image
from gossip.data.previews import open_previews
from gossip.data.recipes import Recipe
from gossip.data.sources.account import UNREADABLE
from gossip.data.sources.opening import is_own_data, open_source
from gossip.data.sources.preparing import Report
from gossip.data.sources.source import Pixels, Reader
from gossip.data.store import Dataset, find_local_file
from gossip.errors import DataError

NO_PHOTOS_MESSAGE = (
    "photos cannot be shown, because this machine has only their features; use the machine that prepared them"
)
# An error message lists at most this many classes.
CLASSES_SHOWN = 20

Previews = Callable[[int, Shape], NDArray[np.uint8] | None]
"""Takes a held-out photo's index and a shape. Returns the thumbnail, or None if this machine lacks the photo."""


def previews_of(recipe: Recipe, data_dir: str, dataset: Dataset) -> Previews:
    """Return a reader for the thumbnails of `dataset`, which was loaded with this `recipe` and `data_dir`."""
    manifest_file = find_local_file(recipe, recipe.files[0], data_dir) if recipe.files else None
    # `test_names` is empty if some of the data set's chunks are missing, or if held-out.json is outdated. The samples'
    # indices would then not match the thumbnails' indices, so no thumbnails are read.
    read_jpeg = (
        open_previews(manifest_file[1].parent if manifest_file else Path(data_dir).expanduser())
        if dataset.test_names
        else None
    )

    def preview(index: int, shape: Shape) -> NDArray[np.uint8] | None:
        try:
            return read_image(jpeg, shape, fit="photo") if read_jpeg and (jpeg := read_jpeg(index)) else None
        except DataError:
            return None

    return preview


def are_new_photos(path: Path, recipe: Recipe | None) -> bool:
    """Return whether `path` may hold new labelled photos, rather than the prepared files of the training data."""
    if is_prepared(path) or not is_own_data(path):
        return False
    manifest_file = (
        find_local_file(recipe, recipe.files[0], str(path)) if recipe and recipe.files and path.is_dir() else None
    )
    return manifest_file is None or not manifest_file[1].is_relative_to(path)


def held_out_photos(path: Path, trained: TrainedModel, report: Report) -> tuple[Dataset, Previews, list[str]]:
    """Load labelled photos for evaluation: the test split if there is one, otherwise all photos.

    Returns:
        The data set with the model's class indices, a reader for thumbnails, and messages for the user.

    Raises:
        DataError: If there is no readable photo of a class that the model knows.
    """
    source = open_source(path, classes=trained.classes)
    if source.columns or source.dtype != "uint8":
        raise DataError(f"{path}: a table, but the model was trained on photos; expected a folder for each class")
    test_indices = [index for index, item in enumerate(source.items) if item.is_held_out]
    candidates = test_indices or range(len(source.items))
    model_class_of = {label: same_class(label, trained.classes) for label in source.classes}
    indices = [index for index in candidates if model_class_of[source.items[index].label]]
    if not indices:
        actual, expected = (", ".join(value[:CLASSES_SHOWN]) for value in (source.classes, trained.classes))
        raise DataError(f"{path}: has the classes {actual}; expected some of {expected}")
    unknown_labels = (
        source.items[index].label for index in candidates if not model_class_of[source.items[index].label]
    )
    source.diagnostics.leave_out("photos of classes that the model does not know", *unknown_labels)
    features = cached_features(source.reader, trained.extractor)
    results = dict(
        zip(indices, read_all(lambda position: features(indices[position]), len(indices), report), strict=True)
    )
    samples = {index: value for index, value in results.items() if not isinstance(value, str)}
    if not samples:
        raise DataError(f"{path}: none of its photos can be read; {results[indices[0]]}")
    source.diagnostics.leave_out(UNREADABLE, *(source.items[n].name for n in indices if n not in samples))
    items = [source.items[index] for index in samples]
    images = np.stack([*samples.values()])
    labels = np.array([trained.classes.index(model_class_of[item.label]) for item in items], np.uint16)
    dataset = Dataset(images[:0], labels[:0], images, labels, test_names=tuple(item.name for item in items))
    scope = f"the photos in the test part of {path}" if test_indices else f"all photos in {path}"
    lines = [f"{scope} are evaluated, including any that the model was trained on", *source.diagnostics.lines()]
    return dataset, _previews_from(source.reader, [*samples]), lines


def with_features(dataset: Dataset, trained: TrainedModel, report: Report) -> tuple[Dataset, Previews]:
    """Replace the held-out images by their features. Return the data set and its thumbnails. Raises DataError."""
    reader = Pixels(dataset.test_images)
    count = len(dataset.test_images)
    features = np.stack([*read_all(cached_features(reader, trained.extractor), count, report)])
    return replace(dataset, test_images=features), _previews_from(reader, range(count))


def _previews_from(reader: Reader, source_indices: list[int] | range) -> Previews:
    return lambda sample, shape: np.asarray(reader.pixels(source_indices[sample], shape, "photo"), np.uint8)
