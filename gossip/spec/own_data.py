"""An experiment for somebody's own data: prepares it, and suggests a model and how to train it.

The suggestion is a starting point that learns something in minutes on a few cores, written as an experiment file that
one can keep and change.
"""

from __future__ import annotations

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

from gossip.backbones.catalog import NONE
from gossip.data.chunks import MANIFEST, RECIPE, manifest_in
from gossip.data.recipes import Recipe, read_recipe
from gossip.data.sources.account import ROUTINE, account_in
from gossip.data.sources.arrays import from_arrays
from gossip.data.sources.from_frame import from_frame, has_named_columns, is_frame
from gossip.data.sources.listed_photos import are_listed, from_listed
from gossip.data.sources.opening import open_source, refuse_unused_options, stamp
from gossip.data.sources.preparing import DEFAULTS, ImageOptions, Plan, Report, plan, prepare
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.data.sources.source import Source
from gossip.data.store import cache_folder
from gossip.errors import DataError, DataWarning, cause
from gossip.models.portable import PortableModel, read
from gossip.protocol.interface.class_balance import WEIGHTED_FROM, needs_weights
from gossip.spec.experiment import Experiment, by_dotted_key, from_table, name_of, recipe_to_toml
from gossip.spec.head import NORMALISATION, suggested_head
from gossip.spec.photos import choose, forecast_of_features, with_backbone
from gossip.util.atomic_files import write_atomically
from gossip.util.toml_writing import toml_value

ODD = "odd.txt"
SCHEMA = "schema.toml"
ORIGIN = "origin.json"
LABEL = "classes are the column "  # begins its first line, for a table
SAMPLES_LEAST, SAMPLES_MOST = 20_000, 2_000_000  # what the swarm trains on in all
TABLE_SAMPLES_LEAST = 100_000  # a second of training; tables are often small (analysis/bench/tables.py)
# Pictures that each node trains on at least, and up to how many in all. With half as many, in larger batches, nodes
# with different classes were 7 points worse. Group normalisation did not help them (analysis/bench/pictures.py).
PICTURES_PER_NODE_LEAST, PICTURES_LEAST_OF_MANY = 10_000, 100_000
EPOCHS = 40
BATCH, BATCH_OF_FEW = 32, 16  # the latter for sets that are seen more than EPOCHS times
WEIGHT_DECAY = 0.003
# A weighted class with few rows for each feature is learnt by heart, unless the decay is stronger. With more rows that
# would only blur the class's boundary (analysis/bench/skewed.py).
WEIGHT_DECAY_OF_RARE, RARE_ROWS_PER_FEATURE = 0.03, 25
FEW_CLASSES = 10
# Samples of the smallest class from which weights pay where no class has the majority. With fewer they only add noise:
# the glass table loses several points (analysis/bench/tables.py).
WEIGHTED_WITHOUT_MAJORITY_FROM = 20
SIDE_OF_TRUNK = 32  # pixels: larger images are halved first
SIDE_LEAST = 9  # smaller ones cannot be halved twice and then take a 3 by 3 convolution


@dataclass(frozen=True, slots=True)
class Prepared:
    """A prepared data set on this machine. folder: where it is; is_cached: whether gossip finds it there by itself."""

    recipe: Recipe
    folder: Path
    is_table: bool
    is_cached: bool
    odd: tuple[str, ...] = ()  # what was odd in the data, a line each
    label: str = ""  # the table's column with the classes, where it was one of numbers and words
    # Of a member's data: the swarm's class for each label, and the classes, columns and words that its form lacks.
    same_as: Mapping[str, str] = field(default_factory=dict)
    beyond_form: tuple[str, ...] = ()

    @property
    def kind(self) -> str:
        return "table" if self.is_table else "photos"


@dataclass(frozen=True, slots=True)
class Origin:
    """What a data set in the cache was prepared from, and how. stamp: of the files at `path`, at that time."""

    path: bytes
    stamp: bytes
    label: str
    options: ImageOptions
    schema_file: str = ""
    group: str = ""


def is_prepared(path: Path) -> bool:
    """Whether a folder holds a prepared data set."""
    return (path / MANIFEST).is_file() and (path / RECIPE).is_file()


def refuse_options_for_prepared(folder: Path, reading: ReadOptions) -> None:
    """Raise DataError if --schema or --group is given for data that are read and split already."""
    if reading != INFER:
        raise DataError(f"{folder}: prepared already, so --schema and --group cannot change it; give the original data")


def open_prepared(folder: Path) -> Prepared:
    """Raises DataError or SpecError where its recipe or manifest cannot be read."""
    recipe = read_recipe(folder / RECIPE)
    manifest = manifest_in(folder)
    odd = (folder / ODD).read_text(encoding="utf-8").splitlines() if (folder / ODD).is_file() else []
    label = odd.pop(0).removeprefix(LABEL) if odd and odd[0].startswith(LABEL) else ""
    is_cached = folder.parent == cache_folder()
    return Prepared(recipe, folder.resolve(), bool(manifest.columns), is_cached, tuple(odd), label)


def write_file(path: Path, content: bytes, *, durable: bool = False) -> None:
    """Add a file to a prepared data set. Raises DataError."""
    try:
        write_atomically(path, content, durable=durable)
    except OSError as error:
        raise DataError(f"{path}: cannot be written ({cause(error)})") from error


class Preparation:
    """The way from somebody's data to a prepared set: inspect `planned`, then `run`.

    folder: where to write; None for the cache, under a name that changes with the data.
    """

    def __init__(
        self,
        source: Source,
        name: str,
        mark: bytes,
        options: ImageOptions = DEFAULTS,
        folder: Path | None = None,
        classes: Sequence[str] = (),
        backbone: str = NONE,
    ) -> None:
        """mark: differs where the data do. classes: as for `plan`. backbone: the wish for `choose`."""
        self.choice = choose(source, backbone)
        if self.choice.backbone is not None:
            source = with_backbone(source, self.choice.backbone)
        if source.photos:
            mark += source.photos.backbone_sha256.encode()
            options = replace(options, size=None, is_grey=None, normalisation=options.normalisation or NORMALISATION)
        self.planned: Plan = plan(source, options, classes)
        told = msgspec.json.encode((mark.hex(), self.planned.shape, options))
        told += b"float32" * (self.planned.dtype == "float32")  # earlier versions prepared the same table as pixels
        self.name = name if folder else f"{name[:50]}-{hashlib.sha256(told).hexdigest()[:8]}"
        self.folder = folder or cache_folder() / self.name
        self._is_cached = folder is None
        self.origin: Origin | None = None

    def finished(self) -> Prepared | None:
        """What an earlier run has left in the cache."""
        return open_prepared(self.folder) if self._is_cached and is_prepared(self.folder) else None

    def forecast(self) -> str:
        """What `run` will do and how long that will take, for a person. Raises GossipError."""
        planned = self.planned
        if planned.source.photos:
            return forecast_of_features(planned.source)
        seconds = max(1, round(planned.seconds()))
        written = f"writing {planned.bytes / 1e6:,.0f} MB to {self.folder}"
        return f"{planned.samples:,} samples found; {written}, in about {seconds} s"

    def run(self, report: Report = lambda done, total: None) -> Prepared:
        """Write the data set. Raises DataError."""
        recipe = prepare(self.planned, self.folder, self.name, report)
        source = self.planned.source
        odd = [f"{LABEL}{source.label}"] * bool(source.label) + source.odd.lines()
        write_file(self.folder / ODD, "".join(f"{line}\n" for line in odd).encode(errors="replace"))
        if self.origin and source.schema and source.schema.is_complete:
            write_file(self.folder / SCHEMA, source.schema.to_toml().encode(errors="replace"))
        if self.origin:
            write_file(self.folder / ORIGIN, msgspec.json.encode(self.origin))
        write_file(self.folder / RECIPE, recipe_to_toml(recipe).encode())
        return open_prepared(self.folder)

    def result(self, say: Callable[[str], object] | None, report: Report) -> Prepared:
        """The data set from the cache, or else written now. say: gets the forecast then. Raises GossipError."""
        if found := self.finished():
            return found
        if say:
            say(self.forecast())
        return self.run(report)


def preparation_of(
    path: Path,
    label: str = "",
    options: ImageOptions = DEFAULTS,
    folder: Path | None = None,
    backbone: str = NONE,
    reading: ReadOptions = INFER,
) -> Preparation:
    """Of a folder, an archive, a table or an array file. label: as for `open_source`. Raises GossipError."""
    path = path.expanduser()
    source, stamped = open_source(path, label, (), reading), stamp(path) + reading.cache_key()
    source = source.as_published() if folder else source
    work = Preparation(source, name_of(path.resolve()), stamped + label.encode(), options, folder, (), backbone)
    if folder is None:  # any other folder may be published
        work.origin = Origin(os.fsencode(path.resolve()), stamped, label, options, reading.schema_file, reading.group)
    return work


def experiment_for(
    source: Path | Any,
    labels: Any = None,
    nodes: int = 4,
    changes: Mapping[str, Any] | None = None,
    backbone: str = "",
    reading: ReadOptions = INFER,
) -> Experiment:
    """The experiment that is suggested for a path, or for arrays of images and labels. Raises GossipError.

    labels: with a path, as `label` for `open_source`.
    backbone: the wish for `choose`, unless the changes have one. Warns of what is left out or guessed.
    """
    backbone, changes = backbone_among(changes, backbone)
    if isinstance(source, Path):
        name = name_of(source.expanduser().resolve())
        if is_prepared(source):  # the experiment's backbone is checked against it, or applied to it
            refuse_options_for_prepared(source, reading)
            changes |= {"model.backbone": backbone} if backbone else {}
            return from_table(suggested(open_prepared(source), name, nodes), changes, name)
        work = preparation_of(source, labels or "", backbone=backbone, reading=reading)
    else:
        name, opened, mark = _in_memory(source, labels, reading)
        refuse_unused_options(opened, reading, name)
        work = Preparation(opened, name, mark, backbone=backbone)
    data = work.finished() or work.run()
    account = account_in(data.folder)
    if any(each.reason not in ROUTINE for each in account.left_out) or (data.is_table and data.odd):
        warnings.warn("\n".join(account.lines(data.odd)), DataWarning, stacklevel=2)
    return from_table(suggested(data, name, nodes), changes, name)


def _in_memory(given: Any, labels: Any, reading: ReadOptions) -> tuple[str, Source, bytes]:
    """(a name, the source, a mark that differs where the data do) of a program's table, photos or array."""
    is_like_array = is_frame(given) and labels is not None and np.asarray(given).dtype != object
    if has_named_columns(given) and (not is_like_array or reading != INFER):
        return "table", *from_frame(given, labels, reading)
    if is_like_array:  # a frame of numbers is read like an array, unless it has groups or codes
        with contextlib.suppress(DataError):
            table, key = from_frame(given, labels)
            if table.formats or any(item.group for item in table.items):
                return "table", table, key
    if are_listed(given):
        return "images", *from_listed(given, labels, "images")
    arrays = from_arrays([(given, labels, None)], "images")
    mark = hashlib.sha256(np.ascontiguousarray(given).tobytes()).digest() + msgspec.json.encode(list(arrays.items))
    return "images", arrays, mark + msgspec.json.encode(arrays.columns) * is_like_array  # with their names


def backbone_among(changes: Mapping[str, Any] | None, wish: str) -> tuple[str, dict[str, Any]]:
    """(the wish for `choose`, the changes without model.backbone).

    Whoever chooses layers, a model to begin with or augmentations, and no backbone, has pixels in mind.
    """
    flat = dict(by_dotted_key(changes or {}))
    if "model.backbone" in flat:
        wish = str(flat.pop("model.backbone")) or NONE
    is_for_pixels = any(key.startswith("model.") or key == "train.augment" for key in flat)
    return wish or (NONE if is_for_pixels else ""), flat


def like(model: PortableModel) -> ImageOptions:
    """Images as a trained model wants them; for one with a backbone, only the normalisation counts."""
    return ImageOptions(model.shape[:2], model.shape[2] == 1, normalisation=(model.mean, model.std))


def suggested(data: Prepared, name: str, nodes: int = 4, init: Path | None = None) -> dict[str, Any]:
    """The values of an experiment, nested as in its file. init: a model file to go on from. Raises SpecError."""
    recipe = data.recipe
    if data.is_table:
        least = TABLE_SAMPLES_LEAST
    else:
        least = min(max(SAMPLES_LEAST, nodes * PICTURES_PER_NODE_LEAST), PICTURES_LEAST_OF_MANY)
    samples = min(max(EPOCHS * recipe.train_samples, least), SAMPLES_MOST)
    is_few = not data.is_table and EPOCHS * recipe.train_samples < least
    table: dict[str, Any] = {
        "name": name,
        "data": {"recipe": str(data.folder / RECIPE), "shards": min(nodes, recipe.train_samples)},
        "model": {"layers": _layers(recipe, data.is_table)},
        "train": {
            "samples": round(samples, -3),
            "batch": BATCH_OF_FEW if is_few else BATCH,
            "learning_rate": 0.02,
            "scaling": "members",
        },
    }
    if data.is_table or is_few:
        table["train"]["weight_decay"] = WEIGHT_DECAY
    if recipe.backbone:
        table |= suggested_head(recipe, nodes)
    table["train"] |= _against_skew(data)
    if recipe.shape[2] == 3 and not data.is_table:
        crop = min(recipe.shape[:2]) // 8
        table["train"]["augment"] = ["flip", f"crop {crop}"] if crop else ["flip"]
    if init is not None:
        layers = [layer.text for layer in read(init).layers]
        table["model"] |= {"layers": [*layers[:-1], "dense classes"], "init": str(init.resolve())}
        table["train"]["learning_rate"] = 0.005
    if not data.is_cached:
        table["node"] = {"data_dir": str(data.folder)}
    return table


def _against_skew(data: Prepared) -> dict[str, Any]:
    """Keys of [train] for skewed classes; none for others."""
    samples = manifest_in(data.folder).counts["train"]
    if not needs_weights(samples):
        return {}
    rarest = min(count for count in samples if count >= WEIGHTED_FROM)
    has_majority = 2 * max(samples) > sum(samples)
    if not has_majority and rarest < WEIGHTED_WITHOUT_MAJORITY_FROM:
        return {}
    if data.recipe.backbone:  # a head's decay is strong already
        return {"class_weights": "balanced"}
    is_rare = has_majority and data.is_table and rarest < RARE_ROWS_PER_FEATURE * data.recipe.shape[1]
    # With many classes a model needs its weights to tell them apart, and one of them is nearly always small.
    is_strong = is_rare and len(samples) <= FEW_CLASSES
    return {"class_weights": "balanced", "weight_decay": WEIGHT_DECAY_OF_RARE if is_strong else WEIGHT_DECAY}


def as_file(table: dict[str, Any], heading: str) -> str:
    """The values as an experiment file that begins with a comment."""
    lines = [
        f"# {heading}",
        *(f"{key} = {toml_value(value)}" for key, value in table.items() if not isinstance(value, dict)),
    ]
    for section, values in table.items():
        if isinstance(values, dict):
            lines += ["", f"[{section}]", *(f"{key} = {toml_value(value)}" for key, value in values.items())]
    return "\n".join(lines) + "\n"


def _layers(recipe: Recipe, is_table: bool) -> list[str]:
    if is_table:
        return ["dense 64", "relu", "dense 64", "relu", "dense classes"]
    height, width, _ = recipe.shape
    if min(height, width) < SIDE_LEAST:
        return ["dense 128", "relu", "dense classes"]
    layers: list[str] = []
    while min(height, width) > SIDE_OF_TRUNK:
        layers += _halving(16, height, width, ["relu"])
        height, width = -(-height // 2), -(-width // 2)
    for filters in (32, 64):
        layers += _halving(filters, height, width, ["batchnorm", "relu"])
        height, width = -(-height // 2), -(-width // 2)
    return [*layers, "conv 64 3x3 same", "batchnorm", "relu", "dense 128", "relu", "dense classes"]


def _halving(filters: int, height: int, width: int, after: list[str]) -> list[str]:
    """Layers that give an image of half the size, rounded up: pools cannot take one with an odd side."""
    if height % 2 or width % 2:
        return [f"conv {filters} 3x3 same stride 2", *after]
    return [f"conv {filters} 3x3 same", *after, "maxpool 2"]
