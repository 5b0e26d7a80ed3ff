"""Prepares a user's own data, and suggests a model and training settings for them.

The suggestion is a starting point that learns something in minutes on a few cores, written as an experiment file that
the user can keep and change.

To prepare data means to convert them to the binary files that training reads.
"""

import contextlib
import hashlib
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from gossip.builtin.backbones.catalog import NONE
from gossip.builtin.models.portable import PortableModel, read
from gossip.builtin.spec.class_counts import decay_for, weights_for_counts
from gossip.builtin.spec.experiment import Experiment, by_dotted_key, from_table, name_of, recipe_to_toml
from gossip.builtin.spec.head import NORMALISATION, suggested_head
from gossip.builtin.spec.photos import choose, forecast_of_features, with_backbone
from gossip.data.chunks import MANIFEST, RECIPE, read_manifest_file
from gossip.data.recipes import Recipe, read_recipe
from gossip.data.sources.account import ROUTINE_REASONS, load_file_summary
from gossip.data.sources.arrays import from_arrays
from gossip.data.sources.from_frame import from_frame, has_named_columns, is_frame
from gossip.data.sources.listed_photos import from_photo_list, is_photo_list
from gossip.data.sources.opening import open_source, refuse_unused_options, source_fingerprint
from gossip.data.sources.preparing import DEFAULTS, ImageOptions, Plan, Report, plan, prepare
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.data.sources.source import Source
from gossip.data.store import cache_folder
from gossip.errors import DataError, DataWarning, cause
from gossip.swarm.protocol.interface.class_balance import WEIGHTED_SAMPLES_MIN, needs_weights
from gossip.util.atomic_files import write_atomically
from gossip.util.toml import toml_value
from gossip.util.units import format_bytes

WARNINGS_FILE = "odd.txt"  # warnings about the data, one per line
SCHEMA = "schema.toml"
ORIGIN = "origin.json"
LABEL_PREFIX = "classes are the column "  # for a table, the first line of the warnings file begins with this
SAMPLES_MIN, SAMPLES_MAX = 20_000, 2_000_000  # bounds on the samples that the whole swarm trains on
# Tables are often small, so they get a higher minimum. Training on this many rows takes about a second
# (analysis/bench/tables.py).
TABLE_SAMPLES_MIN = 100_000
# A run on images trains on at least min(nodes * IMAGE_SAMPLES_PER_NODE_MIN, IMAGE_SAMPLES_MIN_CAP) samples. With fewer
# samples and larger batches, nodes with different classes lose several points of accuracy, even with group
# normalisation (analysis/bench/pictures.py).
IMAGE_SAMPLES_PER_NODE_MIN = 10_000
IMAGE_SAMPLES_MIN_CAP = 100_000
EPOCHS = 40
BATCH = 32
SMALL_DATASET_BATCH = 16  # for data sets that are trained on for more than EPOCHS epochs
WEIGHT_DECAY = 0.003
# A table's weight decay is at least this divided by its rows. Values from 6 to 9 do equally well
# (analysis/bench/probabilities.py).
TABLE_PRIOR_PRECISION = 9.0
# Without a majority class, class weights help only if the smallest class has this many samples. Otherwise they add
# noise: the Glass data set loses several points of accuracy (analysis/bench/tables.py).
NO_MAJORITY_CLASS_SIZE_MIN = 20
# Extra layers before the network's main part halve an image until its shorter side has at most this many pixels.
TRUNK_INPUT_SIDE = 32
CONV_SIDE_MIN = 9  # smaller images cannot be halved twice and then take a 3 by 3 convolution


@dataclass(frozen=True, slots=True)
class Prepared:
    """A data set that is prepared for training, in `folder`. `is_cached` is true for a folder in gossip's cache."""

    recipe: Recipe
    folder: Path
    is_table: bool
    is_cached: bool
    warning_lines: tuple[str, ...] = ()  # warnings about the data, one line each
    label: str = ""  # the label column, if the data are a table of features
    # These two fields are set only if the data were converted to join an existing group of nodes (a swarm). They hold
    # the swarm's class for each local label, and the local classes, columns and categories that the swarm's model
    # lacks.
    class_by_label: Mapping[str, str] = field(default_factory=dict)
    unsupported_by_swarm: tuple[str, ...] = ()

    @property
    def kind(self) -> str:
        return "table" if self.is_table else "photos"


@dataclass(frozen=True, slots=True)
class Origin:
    """The source and options from which a cached data set was prepared. `stamp` changes when the source files do."""

    path: bytes
    stamp: bytes
    label: str
    options: ImageOptions
    schema_file: str = ""
    group: str = ""


def is_prepared(path: Path) -> bool:
    """Return whether a folder holds a prepared data set."""
    return (path / MANIFEST).is_file() and (path / RECIPE).is_file()


def refuse_options_for_prepared(folder: Path, read_options: ReadOptions) -> None:
    """Raise DataError if --schema or --group is given for data that are read and split already."""
    if read_options != INFER:
        raise DataError(f"{folder}: prepared already, so --schema and --group cannot change it; give the original data")


def open_prepared(folder: Path) -> Prepared:
    """Open a prepared data set. Raises DataError or SpecError if its recipe or manifest cannot be read."""
    recipe = read_recipe(folder / RECIPE)
    manifest = read_manifest_file(folder)
    warning_lines = (
        (folder / WARNINGS_FILE).read_text(encoding="utf-8").splitlines() if (folder / WARNINGS_FILE).is_file() else []
    )
    label = (
        warning_lines.pop(0).removeprefix(LABEL_PREFIX)
        if warning_lines and warning_lines[0].startswith(LABEL_PREFIX)
        else ""
    )
    is_cached = folder.parent == cache_folder()
    return Prepared(recipe, folder.resolve(), bool(manifest.columns), is_cached, tuple(warning_lines), label)


def write_file(path: Path, content: bytes, *, durable: bool = False) -> None:
    """Add a file to a prepared data set. Raises DataError."""
    try:
        write_atomically(path, content, durable=durable)
    except OSError as error:
        raise DataError(f"{path}: cannot be written ({cause(error)})") from error


class Preparation:
    """A job that converts a user's data into a prepared data set. Inspect `preparation_plan`, then call `run`."""

    def __init__(
        self,
        source: Source,
        name: str,
        cache_key: bytes,
        options: ImageOptions = DEFAULTS,
        folder: Path | None = None,
        classes: Sequence[str] = (),
        backbone: str = NONE,
    ) -> None:
        """Plan the preparation.

        Args:
            source: The opened data.
            name: The name of the data set.
            cache_key: Bytes that change whenever the data do.
            options: The image size, colours and split.
            folder: Where to write. None means the cache, under a name that changes with the data.
            classes: The classes of the data set, if they differ from the source's.
            backbone: The requested backbone, "none", or "" to choose automatically.
        """
        self.choice = choose(source, backbone)
        if self.choice.backbone is not None:
            source = with_backbone(source, self.choice.backbone)
        if source.photos:
            cache_key += source.photos.backbone_sha256.encode()
            options = replace(options, size=None, is_grey=None, normalisation=options.normalisation or NORMALISATION)
        self.preparation_plan: Plan = plan(source, options, classes)
        full_key = msgspec.json.encode((cache_key.hex(), self.preparation_plan.shape, options))
        if self.preparation_plan.dtype == "float32":  # do not reuse a uint8 copy that an earlier version cached
            full_key += b"float32"
        if source.time_order:  # nor a copy that it split at random
            full_key += b"time order"
        self.name = name if folder else f"{name[:50]}-{hashlib.sha256(full_key).hexdigest()[:8]}"
        self.folder = folder or cache_folder() / self.name
        self._is_cached = folder is None
        self.origin: Origin | None = None

    def cached_result(self) -> Prepared | None:
        """Return the data set if it is already in the cache, or else None."""
        return open_prepared(self.folder) if self._is_cached and is_prepared(self.folder) else None

    def forecast(self) -> str:
        """Describe to the user what `run` will do and how long it will take. Raises GossipError."""
        preparation_plan = self.preparation_plan
        if preparation_plan.source.photos:  # `photos` is set if a backbone computes the features
            return forecast_of_features(preparation_plan.source)
        seconds = max(1, round(preparation_plan.seconds()))
        action = f"writing {format_bytes(preparation_plan.bytes)} to {self.folder}"
        return f"{preparation_plan.samples:,} samples found; {action}, in about {seconds} s"

    def run(self, report: Report = lambda done, total: None) -> Prepared:
        """Write the data set. Raises DataError."""
        recipe = prepare(self.preparation_plan, self.folder, self.name, report)
        source = self.preparation_plan.source
        label_lines = [f"{LABEL_PREFIX}{source.label}"] if source.label else []
        warning_lines = label_lines + source.diagnostics.lines()
        write_file(self.folder / WARNINGS_FILE, "".join(f"{line}\n" for line in warning_lines).encode(errors="replace"))
        if self.origin and source.schema and source.schema.is_complete:
            write_file(self.folder / SCHEMA, source.schema.to_toml().encode(errors="replace"))
        if self.origin:
            write_file(self.folder / ORIGIN, msgspec.json.encode(self.origin))
        write_file(self.folder / RECIPE, recipe_to_toml(recipe).encode())
        return open_prepared(self.folder)

    def result(self, say: Callable[[str], object] | None, report: Report) -> Prepared:
        """Return the cached data set, or else pass the forecast to `say` and prepare it now. Raises GossipError."""
        if cached_data := self.cached_result():
            return cached_data
        if say:
            say(self.forecast())
        return self.run(report)


def plan_preparation(
    path: Path,
    label: str = "",
    options: ImageOptions = DEFAULTS,
    folder: Path | None = None,
    backbone: str = NONE,
    read_options: ReadOptions = INFER,
) -> Preparation:
    """Open the data at a path, and plan their preparation.

    Args:
        path: A folder, an archive, a table or an array file.
        label: The value of --label, or "" to detect the labels.
        options: The image size, colours and split.
        folder: Where to write, or None for the cache.
        backbone: The requested backbone, "none", or "" to choose automatically.
        read_options: The values of --schema and --group.

    Raises:
        GossipError: If the data cannot be read with these options.
    """
    path = path.expanduser()
    source = open_source(path, label, (), read_options)
    source_stamp = source_fingerprint(path) + read_options.cache_key()
    source = source.quantised_if_small() if folder else source
    preparation = Preparation(
        source, name_of(path.resolve()), source_stamp + label.encode(), options, folder, (), backbone
    )
    if folder is None:  # a folder outside the cache may be published, so it must not record local paths
        preparation.origin = Origin(
            os.fsencode(path.resolve()), source_stamp, label, options, read_options.schema_file, read_options.group
        )
    return preparation


def experiment_for(
    source: Path | Any,
    labels: Any = None,
    nodes: int = 4,
    changes: Mapping[str, Any] | None = None,
    backbone: str = "",
    read_options: ReadOptions = INFER,
) -> Experiment:
    """Prepare the data, and return the suggested experiment. Warns about anything that is left out or guessed.

    Args:
        source: A path, or a table, photos or an array in memory.
        labels: The labels of data in memory. With a path, the value of --label.
        nodes: The number of nodes that will train.
        changes: Overrides of the suggested settings.
        backbone: The requested backbone, unless `changes` names one. "" chooses automatically.
        read_options: The values of --schema and --group.

    Raises:
        GossipError: If the data or the settings cannot be used.
    """
    backbone, changes = extract_backbone(changes, backbone)
    if isinstance(source, Path):
        name = name_of(source.expanduser().resolve())
        # If the prepared data are features, they must come from the requested backbone. If they are images, the
        # backbone is applied to them.
        if is_prepared(source):
            refuse_options_for_prepared(source, read_options)
            changes |= {"model.backbone": backbone} if backbone else {}
            return from_table(suggest_settings(open_prepared(source), name, nodes), changes, name)
        preparation = plan_preparation(source, labels or "", backbone=backbone, read_options=read_options)
    else:
        name, opened_source, cache_key = _open_in_memory(source, labels, read_options)
        refuse_unused_options(opened_source, read_options, name)
        preparation = Preparation(opened_source, name, cache_key, backbone=backbone)
    data = preparation.cached_result() or preparation.run()
    file_summary = load_file_summary(data.folder)
    if any(omission.reason not in ROUTINE_REASONS for omission in file_summary.left_out) or (
        data.is_table and data.warning_lines
    ):
        warnings.warn("\n".join(file_summary.lines(data.warning_lines)), DataWarning, stacklevel=2)
    return from_table(suggest_settings(data, name, nodes), changes, name)


def _open_in_memory(data: Any, labels: Any, read_options: ReadOptions) -> tuple[str, Source, bytes]:
    """Open a table, photos or an array in memory. Return a name, the source and a cache key."""
    is_numeric_frame = is_frame(data) and labels is not None and np.asarray(data).dtype != object
    if has_named_columns(data) and (not is_numeric_frame or read_options != INFER):
        return "table", *from_frame(data, labels, read_options)
    if is_numeric_frame:  # a frame of numbers is read like an array, unless it has groups or missing-value codes
        with contextlib.suppress(DataError):
            table, key = from_frame(data, labels)
            if table.formats or any(item.group for item in table.items):
                return "table", table, key
    if is_photo_list(data):
        return "images", *from_photo_list(data, labels, "images")
    arrays = from_arrays([(data, labels, None)], "images")
    cache_key = hashlib.sha256(np.ascontiguousarray(data).tobytes()).digest() + msgspec.json.encode(list(arrays.items))
    if is_numeric_frame:  # a frame's column names are part of the key
        cache_key += msgspec.json.encode(arrays.columns)
    return "images", arrays, cache_key


def extract_backbone(changes: Mapping[str, Any] | None, backbone: str) -> tuple[str, dict[str, Any]]:
    """Return the requested backbone, and the overrides without model.backbone.

    If the user sets layers, an initial model or augmentations, but no backbone, the model is trained on pixels.
    """
    overrides = dict(by_dotted_key(changes or {}))
    if "model.backbone" in overrides:
        backbone = str(overrides.pop("model.backbone")) or NONE
    is_for_pixels = any(key.startswith("model.") or key == "train.augment" for key in overrides)
    return backbone or (NONE if is_for_pixels else ""), overrides


def image_options_for_model(model: PortableModel) -> ImageOptions:
    """Return the image options that match a trained model. With a backbone, only the normalisation matters."""
    return ImageOptions(model.shape[:2], model.shape[2] == 1, normalisation=(model.mean, model.std))


def suggest_settings(data: Prepared, name: str, nodes: int = 4, init: Path | None = None) -> dict[str, Any]:
    """Return the suggested settings of an experiment, nested as in its file.

    Args:
        data: The data set to train on.
        name: The experiment's name.
        nodes: The number of nodes that will train.
        init: A model file to fine-tune.

    Raises:
        SpecError: If the model file cannot be read.
    """
    recipe = data.recipe
    if data.is_table:
        samples_min = TABLE_SAMPLES_MIN
    else:
        samples_min = min(max(SAMPLES_MIN, nodes * IMAGE_SAMPLES_PER_NODE_MIN), IMAGE_SAMPLES_MIN_CAP)
    samples = min(max(EPOCHS * recipe.train_samples, samples_min), SAMPLES_MAX)
    is_small_dataset = not data.is_table and EPOCHS * recipe.train_samples < samples_min
    settings: dict[str, Any] = {
        "name": name,
        "data": {"recipe": str(data.folder / RECIPE), "shards": min(nodes, recipe.train_samples)},
        "model": {"layers": _layers(recipe, data.is_table)},
        "train": {
            "samples": round(samples, -3),
            "batch": SMALL_DATASET_BATCH if is_small_dataset else BATCH,
            "learning_rate": 0.02,
            "scaling": "members",
        },
    }
    if data.is_table or is_small_dataset:
        settings["train"]["weight_decay"] = WEIGHT_DECAY
    if recipe.backbone:
        settings |= suggested_head(recipe, nodes)
    class_sizes = np.array(read_manifest_file(data.folder).counts["train"])
    if _needs_class_weights(class_sizes.tolist()):
        settings["train"]["class_weights"] = "balanced"
        settings["train"].setdefault("weight_decay", WEIGHT_DECAY)
    if data.is_table:
        weights = weights_for_counts(settings["train"].get("class_weights", "none"), class_sizes)
        decay = max(WEIGHT_DECAY, decay_for(TABLE_PRIOR_PRECISION, class_sizes, weights))
        settings["train"]["weight_decay"] = float(f"{decay:.2g}")
    if recipe.shape[2] == 3 and not data.is_table:
        crop = min(recipe.shape[:2]) // 8
        settings["train"]["augment"] = ["flip", f"crop {crop}"] if crop else ["flip"]
    if init is not None:
        layers = [layer.text for layer in read(init).layers]
        settings["model"] |= {"layers": [*layers[:-1], "dense classes"], "init": str(init.resolve())}
        if not (data.is_table or recipe.backbone):
            settings["train"]["learning_rate"] = 0.005
    if not data.is_cached:
        settings["node"] = {"data_dir": str(data.folder)}
    return settings


def _needs_class_weights(class_sizes: Sequence[int]) -> bool:
    if not needs_weights(class_sizes):
        return False
    smallest_class_size = min(count for count in class_sizes if count >= WEIGHTED_SAMPLES_MIN)
    return 2 * max(class_sizes) > sum(class_sizes) or smallest_class_size >= NO_MAJORITY_CLASS_SIZE_MIN


def format_experiment_file(settings: dict[str, Any], heading: str) -> str:
    """Format the settings as an experiment file that begins with the comment `heading`."""
    lines = [
        f"# {heading}",
        *(f"{key} = {toml_value(value)}" for key, value in settings.items() if not isinstance(value, dict)),
    ]
    for section, values in settings.items():
        if isinstance(values, dict):
            lines += ["", f"[{section}]", *(f"{key} = {toml_value(value)}" for key, value in values.items())]
    return "\n".join(lines) + "\n"


def _layers(recipe: Recipe, is_table: bool) -> list[str]:
    if is_table:
        return ["dense 64", "relu", "dense 64", "relu", "dense classes"]
    height, width, _ = recipe.shape
    if min(height, width) < CONV_SIDE_MIN:
        return ["dense 128", "relu", "dense classes"]
    layers: list[str] = []
    while min(height, width) > TRUNK_INPUT_SIDE:
        layers += _downsampling_layers(16, height, width, ["relu"])
        height, width = -(-height // 2), -(-width // 2)
    for filters in (32, 64):
        layers += _downsampling_layers(filters, height, width, ["batchnorm", "relu"])
        height, width = -(-height // 2), -(-width // 2)
    return [*layers, "conv 64 3x3 same", "batchnorm", "relu", "dense 128", "relu", "dense classes"]


def _downsampling_layers(filters: int, height: int, width: int, following_layers: list[str]) -> list[str]:
    """Return layers that halve the image size, rounding up. Odd sizes use a stride, since pooling needs even ones."""
    if height % 2 or width % 2:
        return [f"conv {filters} 3x3 same stride 2", *following_layers]
    return [f"conv {filters} 3x3 same", *following_layers, "maxpool 2"]
