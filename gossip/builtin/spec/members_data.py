"""Prepares the data for swarms in which each member trains on local data that stay on its machine.

Members share only a description of the model's inputs, called the form: the classes, and either the image size and
colours or a table's columns and scales. The form is stored as a `Recipe` whose format is "own", meaning that it lists
no files. The first member's data define the form (`begin_with`). Every other member converts its data to it locally
(`in_form`).

To prepare data means to convert them to the binary files that training reads. The class `Own` holds a member's own,
local data.
"""

import hashlib
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec import UNSET

from gossip.builtin.backbones.catalog import BACKBONES, NONE, find_backbone
from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.privacy.ledger import has_releases, was_released
from gossip.builtin.privacy.release import Request
from gossip.builtin.spec.experiment import Experiment, from_table, name_of, recipe_to_toml
from gossip.builtin.spec.head import timing_for_local_data
from gossip.builtin.spec.members_tables import (
    encode_rows_for_swarm,
    has_unknown_scale,
    select_cells,
    unsupported_by_swarm,
    without_rare_categories,
)
from gossip.builtin.spec.own_data import (
    TABLE_PRIOR_PRECISION,
    WEIGHT_DECAY,
    Preparation,
    Prepared,
    extract_backbone,
    is_prepared,
    open_prepared,
    refuse_options_for_prepared,
    suggest_settings,
    write_file,
)
from gossip.builtin.spec.photos import are_photos, choose, requested_backbone, with_backbone
from gossip.builtin.spec.private_data import check_public_names, prepare_synthetic_data, privacy_unsupported_error
from gossip.data.chunks import LABEL_BYTES, read_manifest_file
from gossip.data.class_names import additional_classes, match_labels, same_class
from gossip.data.recipes import Recipe
from gossip.data.sources.arrays import from_arrays
from gossip.data.sources.features import source_titles
from gossip.data.sources.from_frame import from_frame, has_named_columns
from gossip.data.sources.labels import declared_labels
from gossip.data.sources.listed_photos import from_photo_list, is_photo_list
from gossip.data.sources.opening import open_source, refuse_unused_options, source_fingerprint
from gossip.data.sources.preparing import DEFAULTS, ImageOptions, Report
from gossip.data.sources.scaling import Column
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.data.sources.source import Pixels, Reader, Selection, Source, natural_sorted
from gossip.data.sources.stability import UnstableGuessError
from gossip.data.sources.time_order import without_time_order
from gossip.data.store import Dataset
from gossip.errors import DataError, SpecError
from gossip.swarm.protocol.interface.messages import SHARED_BYTES_MAX
from gossip.util.units import format_bytes, parse_duration

FORM_FILE = "form.toml"  # the shared form, beside the first member's prepared data
DEFAULT_TIME_LIMIT = "10 min"  # the longest that a run takes, unless the user sets a time
EARLY_STOP_AFTER = "2 min"  # the earliest early stop; it lets other members join and the warm-up end
QUESTIONS_MAX = 5  # ask about at most this many unmatched labels; more suggest unrelated data
UNLIMITED_SAMPLES = 10**12  # never reached, because the time limit ends the run first
# These two settings apply if the first member's table has a constant column, whose scale is therefore unknown.
# Normalising by that table's standard deviation could make other members' features so large that the model never beats
# random guessing, so 1.0 is used instead. The resulting smaller inputs need larger weights, so weight decay is reduced.
UNKNOWN_SCALE_STD = (1.0,)
UNKNOWN_SCALE_DECAY_DIVISOR = 4
PUBLIC_GUESS_NOTICE = "taken as public, and guessed from your data (--schema avoids that):"

Ask = Callable[[str, str, Sequence[str]], str]
"""Asks the user for a label's class. Takes the label, a suggestion or "", and all classes. Returns "" for none."""


def _ignore(*args: object) -> None:
    """A callback for progress or notes that does nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Own:
    """A member's own data, and the options for reading them. `data` is a path, or (images or rows, labels)."""

    data: Path | tuple[Any, Any]
    label: str = ""  # the table's column with the classes; "" for the swarm's label column
    # The user's mapping from local labels to the swarm's classes. "" means that the swarm has no matching class.
    answers: Mapping[str, str] = field(default_factory=dict)
    # The same mapping, saved when the node last ran. It may contain labels that are no longer in the data.
    earlier_answers: Mapping[str, str] = field(default_factory=dict)
    # The command that begins a new swarm with these data. It is set only if the swarm's first member is restarted.
    new_run_command: str = ""
    ask: Ask | None = None  # None if the session is not interactive
    report: Report = _ignore
    backbone: str = ""  # the value of --backbone; when joining, it must match the swarm's
    say: Callable[[str], object] = _ignore  # receives messages for the user, such as the chosen backbone
    # The differential privacy budget. If it is set, synthetic samples are prepared in place of the real samples.
    budget: Budget | None = None
    without_epsilon: bool = False  # use the data unprotected, even if they had a budget in an earlier run
    read_options: ReadOptions = INFER  # --schema and --group

    @property
    def short_name(self) -> str:
        """The name used for folders on this machine."""
        return name_of(Path(self.path)) if self.path else "images"

    @property
    def name(self) -> str:
        """The name used in error messages."""
        return str(self.data) if isinstance(self.data, Path) else "the data"

    @property
    def path(self) -> str:
        """The absolute path, or "" for data in memory."""
        return str(self.data.expanduser().resolve()) if isinstance(self.data, Path) else ""

    @property
    def remedy(self) -> str:
        """Advice to append to an error about mismatched data, or "" unless this member can found a new swarm."""
        return self.new_run_command and f". For a new run: {self.new_run_command}"

    @property
    def effective_read_options(self) -> ReadOptions:
        """The user's --schema and --group options, marked as private if there is a differential privacy budget."""
        return replace(self.read_options, is_private=self.budget is not None)

    def open(
        self, label: str, classes: Sequence[str], columns: Sequence[Column] = (), *, announce: bool = False
    ) -> tuple[Source, bytes]:
        """Open the data.

        Args:
            label: The label column, unless this member has named one.
            classes: The classes that are known in advance.
            columns: The swarm's features.
            announce: Whether to tell the user which properties were inferred from private data and will be public.

        Returns:
            The data, and a cache key that changes with them.
        """
        options = replace(
            self.effective_read_options, known_classes=tuple(classes), known_columns=tuple(source_titles(columns))
        )
        if announce:
            options = replace(options, on_guess=lambda guess: self.say(f"{PUBLIC_GUESS_NOTICE} {guess}"))
        if isinstance(self.data, Path):
            path = self.data.expanduser()
            if self.budget and is_prepared(path):
                raise privacy_unsupported_error("data that are prepared already")
            source = open_source(path, self.label or ("" if options.schema else label), classes, options)
            return source, source_fingerprint(path) + self.label.encode() + options.cache_key()
        images, labels = self.data
        if has_named_columns(images):
            return from_frame(images, labels, options)
        if is_photo_list(images):
            source, key = from_photo_list(images, labels, "images", are_classes_known=bool(classes))
        else:
            source = from_arrays([(images, labels, None)], "images", are_classes_known=bool(classes))
            encoded_labels = msgspec.json.encode([item.label for item in source.items])
            key = hashlib.sha256(np.ascontiguousarray(images).tobytes() + encoded_labels).digest()
        refuse_unused_options(source, options, self.name)
        return without_time_order(source) if options.is_private else source, key


def check_before_joining(local_data: Own) -> None:
    """Before connecting, validate a member's schema, and tell the user what is inferred from private data.

    Raises:
        SpecError: If the schema is invalid.
        UnstableGuessError: If an inferred property depends on a single private sample, and so could reveal it.
    """
    if local_data.read_options.schema or local_data.budget is None:
        return
    try:
        local_data.open("", ["unknown until the swarm answers"], announce=True)
    except UnstableGuessError:
        raise
    except DataError:
        # The data may be readable once the swarm's label column and classes are known. If they are not, the same
        # error is raised after joining.
        return


def refuse_forgotten_epsilon(local_data: Own, source: Source | None = None) -> None:
    """Raise DataError if data that had a privacy budget in an earlier run have none now, unless the user has said so.

    Args:
        local_data: The data and their options.
        source: The same data, if they are open already.
    """
    if local_data.budget or local_data.without_epsilon or not has_releases():
        return
    if was_released(source or local_data.open("", ())[0], local_data.path):
        raise DataError(
            f"{local_data.name}: these data, or data that cannot be distinguished from them, had --epsilon in an "
            "earlier run. Give --epsilon again; to train on them without privacy, add --without-epsilon (in Python, "
            "without_epsilon=True)"
        )


def begin_with(
    local_data: Own, classes: Sequence[str] = (), time: str = "", changes: Mapping[str, Any] = {}
) -> Experiment:
    """Create the experiment of a new swarm from its first member's data.

    Args:
        local_data: The first member's data.
        classes: Further classes that other members may have.
        time: The duration of the run. With "", it ends when the model stops improving: after `EARLY_STOP_AFTER` at the
            earliest and `DEFAULT_TIME_LIMIT` at the latest, or sooner with a backbone.
        changes: Overrides of the experiment's settings.

    Returns:
        The experiment. Its [node] section points to the prepared data.

    Raises:
        GossipError: If the data or the settings cannot be used.
    """
    if time and local_data.budget:
        parse_duration(time)  # validate first, so that a typo does not spend privacy budget
    backbone, changes = extract_backbone(changes, local_data.backbone)
    prepared = prepare_founder_data(replace(local_data, backbone=backbone), classes)
    name = prepared.kind if local_data.path else local_data.short_name  # members must not see the file's name
    recipe = prepared.recipe
    columns = read_manifest_file(prepared.folder).columns
    form = Recipe(
        name=f"{name}-{recipe.name.rpartition('-')[2]}",
        format="float-own" if recipe.dtype == "float32" else "own",
        shape=recipe.shape,
        classes=recipe.classes,
        mean=recipe.mean,
        std=UNKNOWN_SCALE_STD if has_unknown_scale(columns) else recipe.std,
        train_samples=1,  # placeholders, which hide the size of this member's data
        test_samples=1,
        columns=columns or UNSET,
        label=prepared.label or UNSET,
        formats=read_manifest_file(prepared.folder).formats,
        backbone=recipe.backbone,
        backbone_sha256=recipe.backbone_sha256,
    )
    write_file(prepared.folder / FORM_FILE, recipe_to_toml(form).encode())
    settings = suggest_settings(prepared, name, nodes=1)
    settings["data"] = {"recipe": str(prepared.folder / FORM_FILE), "shards": 1}
    settings["train"] |= {
        "samples": UNLIMITED_SAMPLES,
        "time": time or DEFAULT_TIME_LIMIT,
        "early_stop_after": "" if time else EARLY_STOP_AFTER,
    }
    if recipe.backbone:
        settings["train"] |= timing_for_local_data(has_time_limit=bool(time))
    if prepared.is_table:  # the decay follows the rows of all members, and does not reveal this one's
        divisor = UNKNOWN_SCALE_DECAY_DIVISOR if has_unknown_scale(columns) else 1
        precision = 0.0 if "train.weight_decay" in changes else TABLE_PRIOR_PRECISION / divisor
        settings["train"] |= {"weight_decay": WEIGHT_DECAY / divisor, "prior_precision": precision}
    settings["train"].pop("class_weights", None)  # with the default, "auto", each member decides from its own data
    settings["node"] = {"data_dir": str(prepared.folder)}
    return from_table(settings, changes, name)


def prepare_founder_data(local_data: Own, classes: Sequence[str] = ()) -> Prepared:
    """Prepare the data of a swarm's first member, which define its form.

    Args:
        local_data: The first member's data.
        classes: Further classes that other members may have.

    Raises:
        GossipError: If the data cannot be read or released, or there is only one class.
    """
    original_source, cache_key = local_data.open("", classes, announce=True)
    schema = local_data.read_options.schema
    if schema:
        classes = [*schema.classes, *additional_classes(classes, schema.classes)]
    class_by_label = {label: label for label in (schema or original_source).classes}
    source = original_source
    # Publish class names as the user declared them, because an unusual spelling in the data could identify a sample.
    if local_data.budget and not schema:
        class_by_label = _public_class_names(original_source.classes, classes)
        source = replace(
            original_source, items=[item._replace(label=class_by_label[item.label]) for item in original_source.items]
        )
    extra_classes = classes if local_data.budget or schema else additional_classes(classes, source.classes)
    all_classes = natural_sorted({*source.classes, *extra_classes})
    if len(all_classes) < 2:
        raise SpecError(
            f"{local_data.name}: only the class {all_classes[0]}; list the classes that other members will add: "
            f"--classes {all_classes[0]},OTHER"
        )
    if local_data.budget and not schema:
        options = local_data.read_options
        detected_group = source.schema.column_with("group") if source.schema else ""
        check_public_names(
            source, classes, local_data.name, options.group if options.has_explicit_group else detected_group
        )
        local_data.say(
            f"{PUBLIC_GUESS_NOTICE} the classes {', '.join(all_classes)}"
            + (f" in the column {source.label}" if source.label else "")
        )
    source, features_key = _choose_features(local_data, source)
    cache_key += features_key + msgspec.json.encode(all_classes)
    return _prepare_real_or_synthetic(
        local_data, source, cache_key, DEFAULTS, all_classes, (original_source, class_by_label), is_founder=True
    )


def _public_class_names(labels: Sequence[str], classes: Sequence[str]) -> dict[str, str]:
    """Map each label to its spelling in the declared `classes`, or else to itself, with "1.0" written as "1"."""
    declared_names = zip(labels, declared_labels(labels, classes), strict=True)
    return {label: name or re.sub(r"^(-?\d+)\.0$", r"\1", label) for label, name in declared_names}


def _choose_features(local_data: Own, source: Source) -> tuple[Source, bytes]:
    """Attach a backbone to photos, or drop a table's rare values. Return the source and a suffix for its cache key."""
    # Private photos get a fixed backbone, because the automatic choice would reveal their number.
    has_private_photos = local_data.budget and (
        not source.columns if local_data.read_options.schema else are_photos(source)
    )
    default_backbone = next(iter(BACKBONES)) if has_private_photos else ""
    choice = choose(source, local_data.backbone or default_backbone)
    if choice.note:
        local_data.say(choice.note)
    if choice.backbone:
        return with_backbone(source, choice.backbone), b""
    if source.columns and not local_data.budget:
        source = without_rare_categories(source)
        return source, msgspec.json.encode(source.columns)
    return source, b""


def in_form(local_data: Own, recipe: Recipe) -> Prepared:
    """Convert a member's data to the swarm's classes and input format, and prepare them in this machine's cache.

    Args:
        local_data: The member's data. A folder that is already prepared is used as it is.
        recipe: The swarm's recipe, of the format "own".

    Raises:
        DataError: If the data do not fit the recipe.
        SpecError: If the member asks for another backbone than the swarm's.
    """
    _refuse_other_backbone(local_data, recipe)
    if isinstance(local_data.data, Path) and is_prepared(local_data.data) and not local_data.budget:
        refuse_options_for_prepared(local_data.data, local_data.read_options)
        return _open_matching_prepared(local_data.data, recipe)
    source, cache_key = local_data.open(recipe.label or "", recipe.classes, recipe.columns or ())
    labels = (local_data.read_options.schema or source).classes
    _check_same_task(local_data, source, recipe)
    earlier_answers = {
        label: local_data.earlier_answers[label] for label in labels if label in local_data.earlier_answers
    }
    class_by_label = _match_classes(
        replace(local_data, answers={**earlier_answers, **local_data.answers}), labels, recipe
    )
    unsupported = [  # the classes, columns and categories of these data that the swarm's model lacks
        f"class {label}"
        for label, name in class_by_label.items()
        if not name and not same_class(label, [*local_data.answers])
    ]
    # Only a restarted first member has a `new_run_command`. It could found a swarm that uses its new columns.
    if local_data.new_run_command and recipe.columns and not local_data.budget:
        unsupported += unsupported_by_swarm(source, recipe)
    converted_source = _convert_source(local_data, source, recipe, class_by_label)
    height, width, channels = recipe.shape
    options = ImageOptions((height, width), channels == 1, recipe.fit, normalisation=(recipe.mean, recipe.std))
    cache_key += msgspec.json.encode((class_by_label, recipe.classes, recipe.columns or (), recipe.formats or ()))
    prepared = _prepare_real_or_synthetic(
        local_data, converted_source, cache_key, options, recipe.classes, (source, class_by_label), is_founder=False
    )
    return replace(prepared, class_by_label=class_by_label, unsupported_by_swarm=tuple(unsupported))


def _open_matching_prepared(folder: Path, recipe: Recipe) -> Prepared:
    """Open a prepared data set. Raises DataError unless it matches the swarm's recipe."""
    prepared = open_prepared(folder)
    actual = prepared.recipe
    columns = read_manifest_file(prepared.folder).columns
    expected = recipe.shape, recipe.dtype, recipe.classes, recipe.columns or (), recipe.backbone_sha256
    if (actual.shape, actual.dtype, actual.classes, columns, actual.backbone_sha256) != expected:
        raise DataError(f"{folder}: prepared in a different format than this swarm's; give the original data")
    return prepared


def _check_same_task(local_data: Own, source: Source, recipe: Recipe) -> None:
    """Raise DataError if the swarm trains on another kind of data, or its first member has changed the label column."""
    if bool(source.columns) != bool(recipe.columns):
        local_kind, swarm_kind = ("a table", "pictures") if source.columns else ("pictures", "tables")
        raise DataError(f"{local_data.name}: {local_kind}, but this swarm trains on {swarm_kind}")
    if local_data.new_run_command and source.label != recipe.label and source.cells and recipe.label in source.cells():
        raise DataError(f"--label {local_data.label}: this swarm's label column is {recipe.label}{local_data.remedy}")


def _convert_source(local_data: Own, source: Source, recipe: Recipe, class_by_label: Mapping[str, str]) -> Source:
    """Keep the samples of the swarm's classes, relabel them, and apply its columns or backbone. Raises DataError."""
    kept_indices = [index for index, item in enumerate(source.items) if class_by_label[item.label]]
    if not kept_indices:
        raise DataError(
            f"{local_data.name}: no class that this swarm has; yours: {', '.join(source.classes[:20])}; the swarm's: "
            f"{', '.join(recipe.classes[:20])}; map your classes to the swarm's with --as YOURS=THEIRS"
            + local_data.remedy
        )
    unmatched_labels = [item.label for item in source.items if not class_by_label[item.label]]
    source.diagnostics.leave_out("left out, since the swarm does not have their class", *unmatched_labels)
    items = [source.items[index]._replace(label=class_by_label[source.items[index].label]) for index in kept_indices]
    reader: Reader = Selection([source.reader] * len(kept_indices), kept_indices)
    if recipe.columns:
        try:
            options = local_data.effective_read_options
            is_founder = bool(local_data.new_run_command)  # the columns came from its table, so it must keep them
            reader = Pixels(
                encode_rows_for_swarm(
                    source, kept_indices, recipe, local_data.name, options, may_lack_columns=not is_founder
                )
            )
        except DataError as error:
            raise DataError(str(error) + local_data.remedy) from error
    cells = partial(select_cells, source, kept_indices) if source.cells else None
    converted_source = Source(
        items,
        reader,
        source.diagnostics,
        recipe.columns or (),
        source.label,
        cells,
        recipe.dtype,
        schema=source.schema,
        formats=recipe.formats or (),
        time_order=source.time_order and source.time_order._replace(times=source.time_order.times[kept_indices]),
    )
    if recipe.backbone:
        converted_source = with_backbone(converted_source, find_backbone(recipe.backbone, recipe.backbone_sha256 or ""))
    return converted_source


def _refuse_other_backbone(local_data: Own, recipe: Recipe) -> None:
    """Raise SpecError if the member asks for another backbone than the swarm's, as their features are incompatible."""
    if not local_data.backbone:
        return
    backbone = requested_backbone(local_data.backbone)
    requested_name = backbone.name if backbone else NONE
    swarm_backbone = recipe.backbone or NONE
    if requested_name != swarm_backbone:
        raise SpecError(
            f"--backbone {local_data.backbone}: this swarm's backbone is {swarm_backbone}, not {requested_name}, "
            "and all members must have the same; leave the option out" + local_data.remedy
        )


def serialise_shared_samples(dataset: Dataset, share: float) -> tuple[bytes, int]:
    """Serialise the training samples that a member shares with the others. A restart selects the same samples.

    Args:
        dataset: The member's data.
        share: The fraction of each class to select, rounded up.

    Returns:
        The samples in the format of a chunk (b"" for a share of 0), and their number.

    Raises:
        DataError: If the samples are larger than members accept.
    """
    labels = dataset.train_labels
    indices: list[int] = []
    for label in np.unique(labels) if share else ():
        class_indices = np.flatnonzero(labels == label)
        indices += class_indices[: math.ceil(share * len(class_indices))].tolist()
    size = len(indices) * (dataset.train_images[:1].nbytes + LABEL_BYTES)
    if size > SHARED_BYTES_MAX:
        raise DataError(
            f"--share {share:.2%}: {len(indices):,} samples, {format_bytes(size)}; expected at most "
            f"{format_bytes(SHARED_BYTES_MAX)}"
        )
    return dataset.train_images[indices].tobytes() + labels[indices].astype("<u2").tobytes(), len(indices)


def count_samples_by_class(prepared: Prepared) -> dict[str, int]:
    """Return the number of samples, including held-out samples, of each class that occurs."""
    manifest = read_manifest_file(prepared.folder)
    counts = zip(manifest.classes, *manifest.counts.values(), strict=True)
    return {name: sum(split_counts) for name, *split_counts in counts if any(split_counts)}


def _match_classes(local_data: Own, labels: Sequence[str], recipe: Recipe) -> Mapping[str, str]:
    """Map each label to the swarm's class, or to "" for none. Asks the user if in doubt, or raises DataError."""
    matches = match_labels(labels, recipe.classes, local_data.answers)
    unmatched_labels = [label for label, name in matches.names.items() if not name and label not in local_data.answers]
    if local_data.ask is not None and (matches.unsure or len(unmatched_labels) <= QUESTIONS_MAX):
        suggestions = {**matches.unsure, **dict.fromkeys(unmatched_labels, "")}
        user_answers = {
            label: local_data.ask(label, suggestion, recipe.classes) for label, suggestion in suggestions.items()
        }
        return match_labels(labels, recipe.classes, {**local_data.answers, **user_answers}).names
    if not matches.unsure:
        return matches.names
    (label, suggestion), *_ = matches.unsure.items()
    if not suggestion:
        raise DataError(
            f"{local_data.name}: is your class {label} one of this swarm's: {', '.join(recipe.classes[:20])}? "
            f'If so, add --as "{label}=THEIRS"; to leave its samples out: --as "{label}="'
        )
    answers = " ".join(f'--as "{label}={suggestion}"' for label, suggestion in matches.unsure.items() if suggestion)
    raise DataError(
        f"{local_data.name}: is your class {label} what this swarm calls {suggestion}? If so, add {answers}; "
        f'to leave its samples out: --as "{label}="'
    )


def _prepare_real_or_synthetic(
    local_data: Own,
    source: Source,
    cache_key: bytes,
    options: ImageOptions,
    classes: Sequence[str],
    original: tuple[Source, Mapping[str, str]],
    *,
    is_founder: bool,
) -> Prepared:
    """Prepare the data, or with a privacy budget their synthetic samples.

    `original` holds the data as they were opened, and the swarm's class for each of their labels.
    """

    def prepare(real: Source, key_suffix: bytes = b"") -> Prepared:
        preparation = Preparation(real, local_data.short_name, cache_key + key_suffix, options, classes=classes)
        return preparation.result(local_data.say if real.photos else None, local_data.report)

    if local_data.budget is None:
        refuse_forgotten_epsilon(local_data, source)
        return prepare(source)
    request = Request(
        source, classes, local_data.budget, local_data.path, local_data.read_options, *original, is_founder=is_founder
    )
    return prepare_synthetic_data(request, prepare, local_data.say)
