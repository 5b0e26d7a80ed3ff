"""Prepares the synthetic samples of a private member as a data set of their own, which is all that its node reads.

A file beside them states the guarantee, and where the real held-out samples are. Those are read only to test a
finished model, for this machine's user.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np

from gossip.data.class_names import same_class
from gossip.data.recipes import Recipe
from gossip.data.sources.dates import dates_of
from gossip.data.sources.differences import unused
from gossip.data.sources.numerals import is_number
from gossip.data.sources.source import Item, Pixels, Source
from gossip.data.store import Dataset, cache_folder, load_dataset
from gossip.errors import DataError, SpecError
from gossip.models.portable import Privacy
from gossip.platforms.files import local_name
from gossip.privacy.class_sums import sample_around
from gossip.privacy.gaussian import DELTA, Budget
from gossip.privacy.ledger import Release
from gossip.privacy.release import Request, make_or_reuse_release
from gossip.privacy.synthesis import encode_with_columns, with_split
from gossip.spec.members_tables import KNOWN_FROM, report_rare_words
from gossip.spec.own_data import Preparation, Prepared, is_prepared, open_prepared, write_file

GUARANTEE = "privacy.json"
AGAIN = "start again with the same DATA and --epsilon, which spends nothing"
HELD_OUT_PHOTOS, HELD_OUT_ROWS = 100, 1_000  # synthetic ones, by which a node sees that training has converged


@dataclass(frozen=True, slots=True)
class Guarantee:
    """epsilon, delta: of all releases of these data. real: the name of their own prepared set, in the cache."""

    epsilon: float
    delta: float
    real: str
    group: str = ""  # the column whose groups are protected as a whole
    has_schema: bool = False
    allowed_epsilon: float | None = None  # --total-epsilon

    @property
    def prepared(self) -> Prepared:
        """Raises GossipError."""
        if not is_prepared(folder := cache_folder() / self.real):
            raise DataError(f"{folder}: the real samples are gone from the cache; {AGAIN}")
        return open_prepared(folder)

    def held_out(self) -> Dataset:
        """The real samples to test with. Nothing that follows from them may be sent. Raises GossipError."""
        prepared = self.prepared
        return load_dataset(prepared.recipe, str(prepared.folder), parts=("test",))

    def as_json(self) -> dict[str, float | str]:
        """Return the keys that a run's result gets."""
        group = {"privacy_group": self.group} if self.group else {}
        return {"epsilon": self.epsilon, "delta": self.delta, **group}

    def for_model(self) -> Privacy:
        """Return what a model file states. The exact total would reveal whether the ledger recognised a sample."""
        return Privacy(self.allowed_epsilon or self.epsilon, self.delta, self.group)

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
            "training uses synthetic samples, and so do accuracies on the way; the final one is of your real held-out "
            "samples, and is not sent",
        ]


def budget_of(epsilon: float | None, delta: float | None, total: float | None, share: str = "") -> Budget | None:
    """From the options, which are None unless given. Raises SpecError."""
    if epsilon is None:
        if delta is not None or total is not None:
            raise SpecError("--delta and --total-epsilon give no privacy by themselves; add --epsilon, such as 8")
        return None
    if share:
        raise SpecError(f"--share {share} sends real samples, which --epsilon rules out; leave one of them out")
    return Budget(epsilon, DELTA if delta is None else delta, total)


def guarantee_of(recipe: Recipe, data_dir: str | Path) -> Guarantee | None:
    """None unless this machine has made the recipe's samples from private data. Raises DataError."""
    path = (Path(data_dir) if recipe.is_own else cache_folder() / local_name(recipe.name)) / GUARANTEE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Guarantee)
    except OSError:
        return None
    except msgspec.DecodeError as error:
        raise DataError(f"{path}: damaged; {AGAIN}") from error


def real_data(recipe: Recipe, data_dir: str) -> tuple[Recipe, str]:
    """The recipe and folder with which to test a model: those given, unless their samples are synthetic."""
    guarantee = guarantee_of(recipe, data_dir)
    return (guarantee.prepared.recipe, str(guarantee.prepared.folder)) if guarantee else (recipe, data_dir)


def no_private_method(what: str) -> SpecError:
    return SpecError(
        f"--epsilon: there is no private method for {what}; expected a table, or photos with a "
        "backbone (--backbone). For other models use Opacus with gossip.torch.join"
    )


def check_public_names(source: Source, declared: Sequence[str], name: str) -> None:
    """Raises DataError where the first member's names of columns or classes may be those of single samples."""
    labels = Counter(item.label for item in source.items)
    columns = {**source.cells(), source.label: [*labels]} if source.cells else {}
    values = [
        title for title, cells in columns.items() if not is_number(title) and (title in cells or dates_of([title]))
    ]
    if source.label and same_class(source.label, [*labels, *declared]):
        values = list(columns)
    if len(values) > 1:
        raise DataError(
            f"{name}: the column names would be public, but {', '.join(values[:5])} look like a row's values; begin "
            "the table with a line of other names"
        )
    if rare := [each for each, count in labels.items() if count < KNOWN_FROM and not same_class(each, declared)]:
        raise DataError(
            f"{name}: class names are public, and these have fewer than {KNOWN_FROM} samples: {', '.join(rare[:20])}; "
            "correct or remove those samples, or declare the names with gossip node --classes"
        )


def synthetic_set(
    request: Request, prepare: Callable[[Source, bytes], Prepared], say: Callable[[str], object]
) -> Prepared:
    """Release the data, as `make_or_reuse_release` does, and prepare the synthetic samples. Raises GossipError.

    prepare: prepares the real data, given what to add to their cache key.
    """
    source, classes = request.source, request.classes
    if not (source.photos or source.cells) or source.dtype != "float32":
        raise no_private_method("a model that learns from pixels")
    real = prepare(with_split(source), b"private") if source.photos else None  # shows the backbone's progress
    release, total = make_or_reuse_release(request, say)
    if lost := sorted({*source.classes} - {*release.labels}):
        say(f"warning: too rare for this budget, and not learnt from your data: {', '.join(lost)}")
    if request.is_founder and source.cells:
        source.odd.add(
            "columns without values that are frequent enough to be released, left out",
            *(title for title in unused(release.columns, source.cells()) if source.fields[title].role == "feature"),
        )
        report_rare_words(source, release.columns)
        source = encode_with_columns(source, release.columns)
    real = real or prepare(with_split(source), msgspec.json.encode(("private", release.columns)))
    # The folder's name becomes the experiment's, so it follows from the release alone.
    mark = hashlib.sha256(release.features).digest() + msgspec.json.encode((classes, source.label, *source.formats))
    name = "photos" if source.photos else "table"
    work = Preparation(_as_source(release, source, classes), name, mark, classes=classes)
    prepared = work.finished() or work.run()
    has_schema = request.options.schema is not None
    guarantee = Guarantee(total.epsilon, total.delta, real.folder.name, total.group, has_schema, request.budget.total)
    write_file(prepared.folder / GUARANTEE, msgspec.json.encode(guarantee), durable=True)
    return prepared


def _as_source(release: Release, real: Source, classes: Sequence[str]) -> Source:
    """real: gives only the label's column, the number formats and the backbone."""
    features = np.frombuffer(release.features, "<f4").reshape(len(release.labels), -1).astype(np.float64)
    kept = np.flatnonzero(np.isin(release.labels, classes))  # noise may have added a class of an earlier swarm
    features, photos, trained = features[kept], real.photos, len(kept) - min(HELD_OUT_ROWS, len(kept) // 5)
    if photos:
        tests, origins = sample_around((features, kept), HELD_OUT_PHOTOS, np.random.default_rng(0))
        features, kept, trained = np.concatenate([features, tests]), np.concatenate([kept, origins]), len(kept)
        photos = photos._replace(reader=Pixels(np.zeros((len(kept), 1, 1, 3), np.uint8)))
    items = [Item(f"synthetic {n + 1}", release.labels[origin], n >= trained) for n, origin in enumerate(kept)]
    reader = Pixels(features.astype(np.float32)[:, None, :, None])
    return Source(
        items, reader, columns=release.columns, label=real.label, dtype="float32", photos=photos, formats=real.formats
    )
