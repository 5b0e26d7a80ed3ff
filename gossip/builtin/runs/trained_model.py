"""Loads a trained model from a run folder or a model file, for prediction and evaluation."""

import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones.catalog import find_backbone
from gossip.builtin.backbones.extractor import Extractor, Photo
from gossip.builtin.models.calibration import UNCALIBRATED, probability_metrics
from gossip.builtin.models.layout import parameter_layout
from gossip.builtin.models.model import Model
from gossip.builtin.models.portable import PortableModel, read
from gossip.builtin.runs.folder import read_experiment
from gossip.builtin.runs.given_photos import as_features
from gossip.builtin.runs.prediction import Prediction
from gossip.builtin.runs.table_columns import local_column_formats, local_table_columns
from gossip.builtin.spec import from_canonical
from gossip.data.chunks import Inputs
from gossip.data.images import Fit, background_colour, read_image
from gossip.data.recipes import Recipe, find_recipe
from gossip.data.sources.differences import Difference
from gossip.data.sources.features import source_title
from gossip.data.sources.from_frame import extract_columns
from gossip.data.sources.new_rows import encode_new_columns, new_rows, resolve_titles
from gossip.data.sources.picture_files import is_picture
from gossip.data.sources.scaling import Column, quantise_features
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.table_files import read_table_rows
from gossip.errors import DataError, DataWarning, SpecError
from gossip.node.checkpoint import read_checkpoint
from gossip.node.evaluation import Evaluation
from gossip.node.folder import RunFolder

Images = Inputs | str | Path | bytes | Sequence[Photo]


@dataclass(frozen=True, eq=False)
class TrainedModel:
    """A model's parameters and everything needed to use them. Made by `open_model`."""

    path: Path  # the run's folder, or the file
    found: PortableModel  # the content of the model file
    recipe: Recipe | None  # the data it was trained on; None if the file does not name it
    data_dir: str = ""

    @property
    def classes(self) -> tuple[str, ...]:
        """The classes' names, in the order of `predict`'s probabilities."""
        return self.found.classes

    @property
    def shape(self) -> tuple[int, int, int]:
        """The input image's height, width and channels. With a backbone, this is the backbone's input."""
        return self.extractor.backbone.shape if self.backbone else self.found.shape

    @property
    def backbone(self) -> str:
        """The name of the frozen, pretrained network whose features are the model's input; "" if there is none."""
        return self.found.backbone

    @property
    def privacy(self) -> dict[str, Any] | None:
        """The differential privacy guarantee (`epsilon`, `delta` and optionally `group`), or None without --epsilon.

        The guarantee covers the data of the node that saved the model.
        """
        return msgspec.to_builtins(self.found.privacy)

    @cached_property
    def extractor(self) -> Extractor:
        """The backbone's feature extractor, which loads its weights on first use.

        Raises SpecError if this version of gossip does not know the backbone.
        """
        try:
            return Extractor(find_backbone(self.backbone, self.found.backbone_sha256))
        except SpecError as error:
            raise SpecError(f"{self.path}: {error}") from error

    @cached_property
    def fit(self) -> Fit:
        """The resize mode that was used for the training images: see `read_image`."""
        if self.backbone:
            return "photo"
        if self.recipe is None:
            return "pad"
        return "digit" if _trained_on_light_digits(self.recipe) else self.recipe.fit

    @cached_property
    def columns(self) -> tuple[Column, ...]:
        """The name and typical range of each feature of a tabular model; () for images or if unknown."""
        if self.found.columns or self.recipe is None:
            return self.found.columns
        return local_table_columns(self.recipe, self.data_dir)[0]  # older model files do not store the columns

    @property
    def is_of_table(self) -> bool:
        """Whether the model was trained on tabular data instead of images."""
        # A table row of up to 1,024 features is stored as an image of height 1.
        return not self.backbone and (bool(self.columns) or self.shape[0] == 1)

    @property
    def parameters(self) -> Mapping[str, NDArray[np.float32]]:
        """The parameters by their names in the file, such as "0.dense.weight"."""
        return self.found.parameters

    @cached_property
    def network(self) -> Model:
        """The network without its parameters, which are in the flat vector `found.x`."""
        return self.found.build()

    def predict(self, images: Images, *, warn: bool = True) -> Prediction:
        """Classify images, or the rows of a table.

        A model of images accepts uint8[n, height, width, channels], with pixels as in the training data. A single image
        may omit n, and grey images their channel. It also accepts image files of any size, as paths or bytes.

        A tabular model accepts rows with a number for each of `columns`, or the path of a table. DataFrames, Series,
        dicts, namedtuples, structured arrays and lists of them are read by column name.

        A model with a backbone also accepts PIL images, grey or colour arrays of any size, lists of these, and features
        as float32[n, features]. It rejects [3 or 4, height, width], which may be one photo or several. It downloads the
        backbone's weights if necessary.

        Args:
            images: The samples, in one of the forms above.
            warn: Whether to issue a DataWarning for rows that differ from the training data.

        Returns:
            The pair (predicted class names, probabilities as float32[n, classes]). Its attribute `problems` lists each
            row's unknown categories, unreadable or missing cells, and numbers far out of range or in another unit.
            After training with class weights, a rare class can be the answer without being the most probable one.

        Raises:
            DataError: If the input cannot be read or does not fit the model.
        """
        batch, differences = self._as_batch(images)
        logits = self.network.logits(self.found.x, batch)
        probabilities = np.exp(self.found.calibration.log_probabilities(logits)).astype(np.float32)
        prediction = Prediction(([self.classes[label] for label in logits.argmax(axis=1)], probabilities))
        prediction.differences = differences
        prediction.is_trained_on_member_tables = self.recipe is not None and self.recipe.is_own
        if warn and differences:
            warnings.warn("\n".join(prediction.report()), DataWarning, stacklevel=2)
        return prediction

    def read(self, picture: str | Path | bytes) -> NDArray[np.uint8]:
        """Return a picture file, by its path or its content, in the size and the colours of the training images.

        The pixels are not inverted: see `sees_inverted`. Raises DataError.
        """
        if self.is_of_table:
            name = "the picture" if isinstance(picture, bytes) else picture
            raise DataError(
                f"{name}: the model of {self.path} was trained on the rows of a table, not on pictures; "
                "give it a table of new rows, such as new.csv"
            )
        return read_image(picture, self.shape, fit=self.fit)

    def seen(self, picture: str | Path | bytes) -> NDArray[np.uint8]:
        """Return a picture file's pixels as the model receives them, inverted if necessary. Raises DataError."""
        pixels = self.read(picture)
        return 255 - pixels if self.sees_inverted(pixels) else pixels

    def sees_inverted(self, pixels: NDArray[np.uint8]) -> bool:
        """Return whether an image must be inverted: it is dark on light, but the training digits were light on dark."""
        return is_dark_on_light(pixels) and _trained_on_light_digits(self.recipe)

    def evaluate(self, images: Images, labels: Sequence[int] | NDArray[np.integer]) -> Evaluation:
        """Evaluate the model on labelled samples.

        Args:
            images: The samples, as for `predict`.
            labels: An index into `classes` for each sample.

        Returns:
            The log loss, the accuracy, the predictions and the uncalibrated logits.

        Raises:
            DataError: If the samples or labels do not fit the model.
        """
        batch, differences = self._as_batch(images)
        label_array = np.asarray(labels)
        if differences:
            self.predict(images)  # called only to issue its DataWarning
        if label_array.shape != (len(batch),) or not ((label_array >= 0) & (label_array < len(self.classes))).all():
            raise DataError(
                f"labels: expected {len(batch)} whole numbers from 0 to {len(self.classes) - 1}, one per image"
            )
        evaluation = self.network.evaluate_with_logits(self.found.x, batch, label_array.astype(np.uint16))
        if evaluation.logits is None or self.found.calibration == UNCALIBRATED:
            return evaluation
        metrics = probability_metrics(evaluation.logits, label_array.astype(int), self.found.calibration)
        return replace(evaluation, loss=metrics.get("log_loss", evaluation.loss))

    def _as_rows(self, inputs: Any) -> tuple[Inputs, list[Difference]]:
        """Encode a table's rows, and list how they differ from the training data. Raises DataError."""
        if isinstance(inputs, str | Path):
            if is_picture(str(inputs)):
                self.read(inputs)  # raises DataError, because a tabular model cannot read images
            return new_rows(
                read_table_rows(Path(inputs), DataDiagnostics()),
                self.columns,
                str(inputs),
                self.found.dtype,
                self.found.formats,
            )
        names = [name for name, _, _ in self.columns]
        titles = [*dict.fromkeys(source_title(name, names) for name in names)]
        inputs = [*inputs] if isinstance(inputs, Iterator) else inputs
        headers, column_values = extract_columns(inputs)
        if headers:  # named columns may be in any order, and extra columns are allowed
            return encode_new_columns(
                resolve_titles(headers, titles),
                column_values,
                self.columns,
                "rows",
                self.found.dtype,
                self.found.formats,
            )
        table = np.asarray(inputs, object)
        table = table[np.newaxis] if table.ndim == 1 else table
        if table.ndim != 2 or table.shape[1] != len(titles) or not len(table):
            raise DataError(f"rows: {list(table.shape)}, expected [n, {len(titles)}]: {', '.join(titles)}")
        cells = [["" if cell is None or cell != cell else str(cell) for cell in row] for row in table]
        return new_rows([titles, *cells], self.columns, "rows", self.found.dtype, self.found.formats)

    def _as_batch(self, images: Images) -> tuple[Inputs, list[Difference]]:
        """Convert any input to [n, height, width, channels], with differences as in `_as_rows`. Raises DataError."""
        if self.backbone:
            return as_features(images, self.extractor), []
        has_floats = self.found.dtype == "float32"
        if isinstance(images, np.ndarray):
            if (has_floats or self.columns) and images.dtype.kind == "f" and images.shape[1:] == self.shape:
                if not len(images) or not np.isfinite(images).all():
                    raise DataError("features: expected at least one sample, and only finite numbers")
                return images if has_floats else quantise_features(images), []
            if images.dtype == np.uint8 and not (has_floats and images.ndim <= 2):
                return self._as_pixels(images), []
        return self._as_rows(images) if self.columns else (self._as_pixels(images), [])

    def _as_pixels(self, images: Images) -> NDArray[np.uint8]:
        """Return the images as uint8[n, height, width, channels]. Raises DataError."""
        if isinstance(images, str | Path | bytes):
            images = [images]
        if not isinstance(images, np.ndarray):
            inputs = list(images) if isinstance(images, Sequence) else []
            files = [item for item in inputs if isinstance(item, str | Path | bytes)]
            arrays = [item for item in inputs if isinstance(item, np.ndarray)]
            if files and len(files) == len(inputs):
                return np.stack([self.seen(file) for file in files])
            if not arrays or len(arrays) < len(inputs) or len({item.shape for item in arrays}) > 1:
                raise DataError("images: expected image files (at least one), or arrays of equal shape")
            images = np.stack(arrays)
        height, width, channels = self.shape
        grey = ((height, width),) if channels == 1 else ()
        batch = images[np.newaxis] if images.shape in (self.shape, *grey) else images
        if batch.dtype != np.uint8 or batch.shape[1:] not in (self.shape, *grey) or not len(batch):
            raise DataError(
                f"images: {images.dtype}{list(images.shape)}, expected uint8[n, {height}, {width}, {channels}]: pixels "
                "from 0 to 255; the model normalises them itself"
            )
        return np.ascontiguousarray(batch).reshape(-1, *self.shape)


def open_model(name: str | Path) -> TrainedModel:
    """Open a model. `name` is a run's folder, its name under runs/, or a model file. Raises SpecError."""
    if Path(name).is_file():
        model = read(Path(name))
        try:
            return TrainedModel(Path(name), model, from_canonical(model.spec).recipe)
        except SpecError:  # the file names no experiment, or one of another version
            return TrainedModel(Path(name), model, None)
    run = RunFolder.open(name)
    experiment = read_experiment(run)
    return TrainedModel(run.path, read(run.model), experiment.recipe, run.notes().get("data_dir", ""))


def open_checkpoint(path: Path, checkpoint: Path) -> TrainedModel:
    """Load a model from a checkpoint of the run in `path`, which may still be training. Raises SpecError."""
    run = RunFolder(path)
    experiment = read_experiment(run)
    x = read_checkpoint(checkpoint).arrays["x"]
    recipe, parameter_count = experiment.recipe, [*parameter_layout(experiment.layers).values()][-1].end
    model = PortableModel(
        experiment.layers, recipe.classes, recipe.mean, recipe.std, x[:parameter_count], experiment.canonical()
    )
    model = replace(
        model, dtype=recipe.dtype, backbone=recipe.backbone or "", backbone_sha256=recipe.backbone_sha256 or ""
    )
    data_dir = run.notes().get("data_dir", "")
    return TrainedModel(path, replace(model, formats=local_column_formats(recipe, data_dir)), recipe, data_dir)


def model_file(name: str | Path) -> Path:
    """Return the model file that `name` stands for, as for `open_model`. Raises SpecError."""
    return Path(name) if Path(name).is_file() else RunFolder.open(name).model


def is_dark_on_light(pixels: np.ndarray) -> bool:
    """Return whether the drawing is darker than the image's border.

    Sums the cubed differences from the border's colour. Cubing keeps the sign and emphasises large differences, so pen
    strokes outweigh both a large faint shadow and a few pixels of glare.
    """
    return bool(((pixels.astype(float) - background_colour(pixels)) ** 3).sum() < 0)


def _trained_on_light_digits(recipe: Recipe | None) -> bool:
    """Return whether the training images are known to be light digits on a dark background (glyphs or MNIST).

    The check does not use the recipe's mean pixel value, because a user's recipe may have copied that value from MNIST
    or glyphs (the built-in synthetic digits).
    """
    if recipe is None:
        return False
    images = {file.sha256 for file in find_recipe("mnist").files if file.role == "train_images"}
    return recipe.format == "glyphs" or any(file.sha256 in images for file in recipe.files)
