"""Prepares new data for `--init`, so that training continues a model and does not begin another.

The data get the model's columns, ranges and classes, as a member's data get its swarm's. This applies to tables, and to
photos with a backbone. A network of pixels is fine-tuned freely, because its new pictures are usually of another kind.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from msgspec import UNSET

from gossip.builtin.runs.trained_model import TrainedModel
from gossip.builtin.spec import from_canonical
from gossip.builtin.spec.members_data import Own, count_samples_by_class, in_form
from gossip.builtin.spec.own_data import TABLE_PRIOR_PRECISION, Prepared
from gossip.data.class_names import same_class
from gossip.data.recipes import Recipe
from gossip.data.sources.absent_columns import ABSENT_WARNING
from gossip.errors import DataError, SpecError
from gossip.util.name_lists import join_first_names

NAMES_SHOWN = 5
UNKNOWN_SAMPLES = 2_000  # assumed of a model whose file does not say how many it has learnt from
OLD_SAMPLES_MIN = 30  # of each old class, to learn how it differs from an added one
REWORDINGS = (
    (ABSENT_WARNING, "columns of the model that this table lacks, treated as missing in all its rows"),
    ("Check the file and the ticket", "Check the file"),
    ("the swarm's first table", "the model's first table"),
    ("the swarm", "the model"),
)


class Continuation(NamedTuple):
    """The prepared data, and lines for the user. `keeps_classes` is False if the data are of another task."""

    data: Prepared
    notes: list[str]
    keeps_classes: bool


def can_be_continued(model: TrainedModel) -> bool:
    return bool(model.columns or model.backbone)


def prepare_continuation(model: TrainedModel, own: Own) -> Continuation:
    """Read data as the model's own were read. New classes are added, and new columns and words are named.

    Raises:
        DataError: If the data lack what the model reads, or have only one class, which is new.
    """
    try:
        source, _ = own.open(model.found.label, model.classes, model.columns)
    except DataError:
        if own.label or not model.found.label:
            raise
        source, _ = own.open("", model.classes, model.columns)  # the label column has another name
    if bool(source.columns) != bool(model.columns):
        given, expected = ("a table", "photos") if source.columns else ("pictures", "a table")
        raise DataError(f"{own.name}: {given}, but the model of --init was trained on {expected}")
    known = {label: same_class(label, model.classes) for label in source.classes}
    new = [label for label, name in known.items() if not name]
    absent = [name for name in model.classes if name not in known.values()]
    keeps_classes = len(new) < len(known)
    if not keeps_classes and len(new) < 2:
        raise DataError(
            f"{own.name}: has only the class {new[0]}, which the model does not know, so it would learn to answer that "
            f"always; add some samples of its classes: {_names(model.classes)}"
        )
    form = _form(model, (*model.classes, *new) if keeps_classes else new, source.label)
    answers = {label: name if keeps_classes and name else label for label, name in known.items()}
    try:
        data = in_form(replace(own, answers=answers), form)
    except DataError as error:
        raise DataError(_about_the_model(str(error))) from error
    data = replace(data, warning_lines=tuple(map(_about_the_model, data.warning_lines)))
    if not keeps_classes:
        note = f"the model knows none of these classes, only {_names(model.classes)}, so its last layer begins afresh"
        return Continuation(data, [note], keeps_classes=False)
    return Continuation(data, _notes(count_samples_by_class(data), new, absent, own.name), keeps_classes=True)


def _notes(counts: Mapping[str, int], new: Sequence[str], absent: Sequence[str], name: str) -> list[str]:
    """Say what the model gains and what it may lose, given the new samples of each class."""
    enough = min(OLD_SAMPLES_MIN, max((counts.get(label, 0) for label in new), default=0) / 2)
    scarce = [f"{label} ({count})" for label, count in counts.items() if label not in new and count < enough]
    notes = [f"the accuracy below is on held-out samples of {name} alone"]
    if not (scarce or (new and absent)):
        notes[0] = f"the model keeps what it has learnt; {notes[0]}"
    if new:
        notes.append(f"classes that are added to the model: {_names(new)}")
    if new and absent:
        notes.append(
            f"these data lack {_names(absent)}, so the model cannot learn how that differs from {_names(new)}, and may "
            f"forget it; add some samples, {OLD_SAMPLES_MIN} or more of each class"
        )
    elif absent:
        notes.append(f"these data lack {_names(absent)}, so the model may answer that too rarely; add some samples")
    if scarce:
        notes.append(
            f"these data have few samples of {_names(scarce)}, so the model may mistake some for {_names(new)}, and "
            f"the accuracy below hardly shows that; add more samples, {OLD_SAMPLES_MIN} or more of each class, or "
            "measure the loss with gossip eval RUN --data-dir OLD_DATA"
        )
    return notes


def continued_settings(model: TrainedModel, data: Prepared, suggested: dict[str, Any]) -> dict[str, Any]:
    """Return the [train] settings with which the model keeps what it has learnt, given those for a new model."""
    earlier, was_weighted = UNKNOWN_SAMPLES, False
    with suppress(SpecError):
        experiment = from_canonical(model.found.spec)
        was_weighted = experiment.train.class_weights == "balanced"
        if not experiment.recipe.is_own:
            earlier = experiment.recipe.train_samples + experiment.train.init_samples
    samples = data.recipe.train_samples
    counts = count_samples_by_class(data)
    old_share = sum(counts.get(name, 0) for name in model.classes) / sum(counts.values())
    # The larger part of the old classes' samples decides, since a few may be skewed by chance or by choice.
    if earlier > old_share * samples:
        # A model's offsets stand in for its weights (`inherited_calibration`), but one of 0.6.0 has none.
        needs_weights = was_weighted and not model.found.calibration.offsets
        suggested = suggested | {"class_weights": "balanced" if needs_weights else "none"}
    # The initial weights already have the prior that the decay stands for.
    decay = suggested.get("weight_decay", 0.0) * samples / (samples + earlier)
    if old_share < min(0.5, earlier / samples):  # a decay that suits class weights would outweigh the few old samples
        decay = min(decay, old_share * TABLE_PRIOR_PRECISION / earlier)
    return suggested | {"init_samples": earlier, "weight_decay": float(f"{decay:.2g}")}


def _form(model: TrainedModel, classes: Sequence[str], label: str) -> Recipe:
    found = model.found
    return Recipe(
        name="continued",
        format="float-own" if found.dtype == "float32" else "own",
        shape=found.shape,
        classes=tuple(classes),
        mean=found.mean,
        std=found.std,
        train_samples=1,
        test_samples=1,
        columns=model.columns or UNSET,
        label=label or UNSET,
        formats=found.formats or UNSET,
        backbone=found.backbone or UNSET,
        backbone_sha256=found.backbone_sha256 or UNSET,
    )


def _about_the_model(message: str) -> str:
    """Reword a message that was written for a member who joins a swarm."""
    for of_swarm, of_model in REWORDINGS:
        message = message.replace(of_swarm, of_model)
    return message


def _names(names: Sequence[str]) -> str:
    return join_first_names(list(names), NAMES_SHOWN)
