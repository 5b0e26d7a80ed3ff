"""Replaces a node's data with differentially private synthetic samples.

This module writes a release's synthetic samples as a separate prepared data set (the binary files that training reads),
and the node trains only on that data set. A JSON file in the same folder records the privacy guarantee and the location
of the real held-out samples. The real samples are read only to evaluate the finished model, and only the local user
sees the result.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np

from gossip.builtin.models.portable import Privacy
from gossip.builtin.privacy.class_sums import sample_around
from gossip.builtin.privacy.gaussian import DELTA, Budget
from gossip.builtin.privacy.ledger import Release
from gossip.builtin.privacy.release import Request, make_or_reuse_release
from gossip.builtin.privacy.synthesis import encode_with_columns, with_split
from gossip.builtin.spec.members_tables import PUBLIC_NAME_ROWS_MIN, report_rare_categories
from gossip.builtin.spec.own_data import Preparation, Prepared, is_prepared, open_prepared, write_file
from gossip.data.class_names import same_class
from gossip.data.recipes import Recipe
from gossip.data.sources.dates import parse_dates
from gossip.data.sources.differences import unused_titles
from gossip.data.sources.numerals import is_number
from gossip.data.sources.source import Item, Pixels, Source
from gossip.data.store import Dataset, cache_folder, load_dataset
from gossip.errors import DataError, SpecError
from gossip.platforms.files import local_name

GUARANTEE_FILE = "privacy.json"
RESTART_ADVICE = "start again with the same DATA and --epsilon, which spends no privacy budget"
# Numbers of synthetic held-out samples, on which a node measures whether training has converged.
HELD_OUT_PHOTOS = 100
HELD_OUT_ROWS = 1_000


@dataclass(frozen=True, slots=True)
class Guarantee:
    """The combined privacy guarantee of all releases of a member's data."""

    epsilon: float
    delta: float
    real: str  # the name of the cache folder with the real samples
    # If set, all samples with the same value in this column, such as a patient ID, are protected together.
    group: str = ""
    has_schema: bool = False
    allowed_epsilon: float | None = None  # the user's limit on the epsilon of all releases (--total-epsilon)
    stated: Privacy | None = None  # the guarantee that the options ask for; absent from the files of version 0.6.0

    @property
    def prepared(self) -> Prepared:
        """The prepared real samples. Raises GossipError if they are no longer in the cache."""
        folder = cache_folder() / self.real
        if not is_prepared(folder):
            raise DataError(f"{folder}: the real samples are gone from the cache; {RESTART_ADVICE}")
        return open_prepared(folder)

    def held_out(self) -> Dataset:
        """Load the real held-out samples. Nothing computed from them may be sent. Raises GossipError."""
        prepared = self.prepared
        return load_dataset(prepared.recipe, str(prepared.folder), parts=("test",))

    def as_json(self) -> dict[str, float | str]:
        """Return the privacy fields for a run's JSON result."""
        group = {"privacy_group": self.group} if self.group else {}
        return {"epsilon": self.epsilon, "delta": self.delta, **group}

    def for_model(self) -> Privacy:
        """Return the guarantee to record in a model file, which follows from the options alone.

        The combined epsilon, delta and group depend on whether any sample was part of an earlier release, so publishing
        them would leak that fact.
        """
        return self.stated or Privacy(self.allowed_epsilon or self.epsilon, self.delta, self.group)

    def lines(self) -> list[str]:
        """Describe the guarantee to the user."""
        sample = "row" if self.prepared.is_table else "photo"
        unit = f"{self.group} with all its {sample}s" if self.group else sample
        columns = " and columns, and each column's type and notation" if self.prepared.is_table else ""
        public = "the schema, and nothing else" if self.has_schema else f"the names of the classes{columns}"
        return [
            f"privacy: the model and all that is sent are differentially private for each {unit}, with epsilon "
            f"{self.epsilon:g} and delta {self.delta:g}, even if all other members collude",
            f"taken as public: {public}; other members need their own --epsilon",
            "training uses synthetic samples, and so do interim accuracies; the final accuracy is measured on your "
            "real held-out samples, and is not sent",
        ]


def budget_from_options(
    epsilon: float | None, delta: float | None, total: float | None, share: str = "", *, without_epsilon: bool = False
) -> Budget | None:
    """Build the privacy budget from --epsilon, --delta and --total-epsilon. Return None without --epsilon.

    Raises:
        SpecError: If a value is out of range, the other options lack --epsilon, or it is combined with --share or
            --without-epsilon.
    """
    if epsilon is None:
        if delta is not None or total is not None:
            raise SpecError("--delta and --total-epsilon give no privacy by themselves; add --epsilon, such as 8")
        return None
    if without_epsilon:
        raise SpecError("--epsilon and --without-epsilon contradict each other; leave one of them out")
    if share:
        raise SpecError(f"--share {share} sends real samples, which --epsilon rules out; leave one of them out")
    return Budget(epsilon, DELTA if delta is None else delta, total)


def read_guarantee(recipe: Recipe, data_dir: str | Path) -> Guarantee | None:
    """Read the guarantee of a data set, or return None unless it was synthesised on this machine. Raises DataError."""
    path = (Path(data_dir) if recipe.is_own else cache_folder() / local_name(recipe.name)) / GUARANTEE_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Guarantee)
    except OSError:
        return None
    except msgspec.DecodeError as error:
        raise DataError(f"{path}: damaged; {RESTART_ADVICE}") from error


def real_data(recipe: Recipe, data_dir: str) -> tuple[Recipe, str]:
    """Return the recipe and folder to evaluate on: the real data behind synthetic samples, or else the arguments."""
    guarantee = read_guarantee(recipe, data_dir)
    return (guarantee.prepared.recipe, str(guarantee.prepared.folder)) if guarantee else (recipe, data_dir)


def privacy_unsupported_error(subject: str) -> SpecError:
    """Return the error for a kind of data or model that --epsilon does not support."""
    return SpecError(
        f"--epsilon: there is no private method for {subject}; expected a table, or photos with a "
        "backbone (--backbone). For other models use Opacus with gossip.torch.join"
    )


def check_public_names(source: Source, declared_classes: Sequence[str], name: str, group: str = "") -> None:
    """Raise DataError if the first member's column or class names, which become public, could reveal a sample.

    With `group`, the column of the named or detected groups, each class must occur in enough groups.
    """
    labels = Counter(item.label for item in source.items)
    if group:
        group_counts = Counter(label for label, _ in {(item.label, item.group) for item in source.items if item.group})
        labels = Counter({label: group_counts[label] for label in labels})
    columns = {**source.cells(), source.label: [*labels]} if source.cells else {}
    suspect_titles = [
        title for title, cells in columns.items() if not is_number(title) and (title in cells or parse_dates([title]))
    ]
    if source.label and same_class(source.label, [*labels, *declared_classes]):
        suspect_titles = list(columns)
    if len(suspect_titles) > 1:
        raise DataError(
            f"{name}: the column names would be public, but {', '.join(suspect_titles[:5])} look like a row's values; "
            "begin the table with a header line whose names are not values"
        )
    rare_classes = [
        label
        for label, count in labels.items()
        if count < PUBLIC_NAME_ROWS_MIN and not same_class(label, declared_classes)
    ]
    if rare_classes:
        units = f"values of {group}" if group else "samples"
        raise DataError(
            f"{name}: class names are public, and these have fewer than {PUBLIC_NAME_ROWS_MIN} {units}: "
            f"{', '.join(rare_classes[:20])}; correct or remove those samples, or declare the names with "
            "--schema or gossip node --classes"
        )


def prepare_synthetic_data(
    request: Request, prepare: Callable[[Source, bytes], Prepared], notify: Callable[[str], object]
) -> Prepared:
    """Make or reuse a private release, and prepare its synthetic samples as a data set.

    Args:
        request: The data to release, and the budget.
        prepare: Prepares the real data, given a suffix for their cache key.
        notify: Receives messages for the user.

    Raises:
        GossipError: If the data cannot be released or written.
    """
    source, classes = request.source, request.classes
    if not (source.photos or source.cells) or source.dtype != "float32":
        raise privacy_unsupported_error("a model that learns from pixels")
    # Prepare photos before making the release, so that the user sees the progress of the feature extraction.
    real = prepare(with_split(source), b"private") if source.photos else None
    release, total_spent = make_or_reuse_release(request, notify)
    if lost_classes := sorted({*source.classes} - {*release.labels}):
        notify(f"warning: classes too rare for this budget, and not learnt from your data: {', '.join(lost_classes)}")
    if request.is_founder and source.cells:
        source.diagnostics.add(
            "columns without values that are frequent enough to be released, left out",
            *(
                title
                for title in unused_titles(release.columns, source.cells())
                if source.fields[title].role == "feature"
            ),
        )
        report_rare_categories(source, release.columns)
        source = encode_with_columns(source, release.columns)
    real = real or prepare(with_split(source), msgspec.json.encode(("private", release.columns)))
    # The cache key determines the folder's name, which other members see. So the key must not depend on real samples.
    cache_key = hashlib.sha256(release.features).digest() + msgspec.json.encode(
        (classes, source.label, *source.formats)
    )
    name = "photos" if source.photos else "table"
    preparation = Preparation(_as_source(release, source, classes), name, cache_key, classes=classes)
    prepared = preparation.cached_result() or preparation.run()
    has_schema = request.options.schema is not None
    budget = request.budget
    stated = Privacy(budget.total or budget.epsilon, budget.delta, request.group)
    guarantee = Guarantee(
        total_spent.epsilon, total_spent.delta, real.folder.name, total_spent.group, has_schema, budget.total, stated
    )
    write_file(prepared.folder / GUARANTEE_FILE, msgspec.json.encode(guarantee), durable=True)
    return prepared


def _as_source(release: Release, real: Source, classes: Sequence[str]) -> Source:
    """Wrap a release as a source. Only the label column's name, number formats and backbone come from `real`."""
    features = np.frombuffer(release.features, "<f4").reshape(len(release.labels), -1).astype(np.float64)
    # A reused release may contain samples of an earlier run's classes that were generated from noise alone. Drop them.
    indices = np.flatnonzero(np.isin(release.labels, classes))
    features = features[indices]
    photos = real.photos
    train_count = len(indices) - min(HELD_OUT_ROWS, len(indices) // 5)
    if photos:
        test_features, origins = sample_around((features, indices), HELD_OUT_PHOTOS, np.random.default_rng(0))
        train_count = len(indices)
        features = np.concatenate([features, test_features])
        indices = np.concatenate([indices, origins])
        photos = photos._replace(reader=Pixels(np.zeros((len(indices), 1, 1, 3), np.uint8)))
    items = [Item(f"synthetic {n + 1}", release.labels[origin], n >= train_count) for n, origin in enumerate(indices)]
    reader = Pixels(features.astype(np.float32)[:, None, :, None])
    return Source(
        items, reader, columns=release.columns, label=real.label, dtype="float32", photos=photos, formats=real.formats
    )
