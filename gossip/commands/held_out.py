"""Finds the samples on which `gossip eval` evaluates a model, from its run, --recipe and --data-dir."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from gossip.commands.output import progress
from gossip.data.recipes import Recipe, find_recipe
from gossip.data.sources.recognising import is_table
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.data.store import Dataset, load_dataset
from gossip.errors import DataError, SpecError
from gossip.runs.folder import RunFolder
from gossip.runs.held_out_photos import Previews, are_new_photos, held_out_photos, previews_of, with_features
from gossip.runs.labelled_table import held_out_table
from gossip.runs.trained_model import TrainedModel
from gossip.spec.members_data import Own, in_form
from gossip.spec.private_data import real_data

NAMES_SHOWN = 5


@dataclass(frozen=True, slots=True)
class HeldOut:
    """The samples to evaluate a model on.

    Attributes:
        dataset: The samples as model inputs, labelled with the model's class indices.
        notes: Messages that tell the user which samples are evaluated.
        previews: The pictures behind the samples if those are backbone features, or else None.
    """

    dataset: Dataset
    notes: Sequence[str] = ()
    previews: Previews | None = None


def held_out_for(trained: TrainedModel, name: str, data_dir: str, recipe_name: str) -> HeldOut:
    """Load the held-out samples for a model.

    Args:
        model: The model to evaluate.
        name: The model's name in error messages.
        data_dir: The value of --data-dir, or "".
        recipe_name: The value of --recipe, or "".

    Raises:
        GossipError: If the samples cannot be found, or do not fit the model.
    """
    recipe = find_recipe(recipe_name) if recipe_name else trained.recipe
    given = Path(data_dir).expanduser()
    is_of_members = recipe is not None and recipe.is_own
    if trained.backbone and data_dir and not recipe_name and are_new_photos(given, recipe):
        with progress("computing features") as report:
            dataset, previews, notes = held_out_photos(given, trained, report)
        return HeldOut(dataset, notes, previews)
    if recipe is None:
        raise SpecError(f"{name}: does not say what it was trained on; choose a data set with --recipe")
    _refuse_another_kind(trained, name, recipe)
    if is_of_members and data_dir:
        found = _of_member(trained, recipe, given)
    elif data_dir and is_table(given):
        dataset, odd = held_out_table(given, trained, recipe)
        found = HeldOut(dataset, [f"all rows of {given.name} count, also any that the model was trained on", *odd])
    else:
        folder = data_dir or trained.data_dir
        recipe, folder = real_data(recipe, folder)
        dataset = load_dataset(recipe, folder, parts=("test",))
        found = HeldOut(dataset, previews=previews_of(recipe, folder, dataset) if recipe.backbone else None)
    if trained.backbone and not recipe.backbone:
        with progress("computing features") as report:
            dataset, previews = with_features(found.dataset, trained, report)
        found = replace(found, dataset=dataset, previews=previews)
    labels = _by_name(found.dataset.test_labels, recipe, trained)
    return replace(found, dataset=replace(found.dataset, test_labels=labels))


def _of_member(trained: TrainedModel, recipe: Recipe, given: Path) -> HeldOut:
    """Split the data as a member of the model's swarm would, and return the held-out part."""
    with progress() as report:
        prepared = in_form(Own(data=given, report=report, reading=_reading_of(trained, given)), recipe)
    folder = str(prepared.folder)
    dataset = load_dataset(recipe, folder, parts=("test",))
    notes = [f"{given.name} may be a member's data, so only the part that a member holds out counts"]
    if not recipe.backbone:
        with suppress(DataError):  # a failure here loses only the warnings
            notes += held_out_table(given, trained, recipe)[1] if is_table(given) else []
        return HeldOut(dataset, notes)
    return HeldOut(dataset, [*notes, *prepared.odd], previews_of(recipe, folder, dataset))


def _reading_of(trained: TrainedModel, data: Path) -> ReadOptions:
    """Return the --schema and --group with which the run read these data. Other values would change the split."""
    notes = RunFolder(trained.path).notes() if trained.path.is_dir() else {}
    if notes.get("node", {}).get("brought") != str(data.resolve()):
        return INFER
    remembered = notes.get("own", {})
    return ReadOptions.from_user(remembered.get("schema"), remembered.get("group", ""))


def _by_name(labels: np.ndarray, recipe: Recipe, trained: TrainedModel) -> np.ndarray:
    """Convert the recipe's labels to the model's class indices, matching the classes by name."""
    return np.take(np.array([trained.classes.index(each) for each in recipe.classes], np.uint16), labels)


def _refuse_another_kind(trained: TrainedModel, name: str, recipe: Recipe) -> None:
    """Raise SpecError if the model cannot read the recipe's samples, or has other classes."""
    advice = "choose another with --recipe"
    found = trained.found
    are_pictures = recipe.dtype == "uint8" and recipe.shape[0] > 1 and recipe.shape[2] in (1, 3)
    if not (trained.backbone and are_pictures):  # a backbone accepts pictures of any size
        if found.backbone_sha256 != (recipe.backbone_sha256 or ""):
            ours, theirs = (
                f"the backbone {each}" if each else "no backbone" for each in (found.backbone, recipe.backbone)
            )
            other = " with other weights" if ours == theirs else ""
            raise SpecError(f"{name}: the model has {ours}, recipe {recipe.name} is for {theirs}{other}; {advice}")
        given = (recipe.shape, len(recipe.classes))
        expected = (found.shape, len(found.classes))
        if recipe.shape != found.shape or (given != expected and not trained.backbone):
            raise SpecError(
                f"{name}: the model is for {_images(*expected)}, recipe {recipe.name} has {_images(*given)}; {advice}"
            )
    if sorted(recipe.classes) != sorted(trained.classes):
        raise SpecError(
            f"{name}: the model knows the classes {_names(trained.classes)}, recipe {recipe.name} has "
            f"{_names(recipe.classes)}; {advice}"
        )


def _images(shape: tuple[int, int, int], classes: int) -> str:
    return f"images of {'x'.join(map(str, shape))} in {classes} classes"


def _names(classes: tuple[str, ...]) -> str:
    """List the first few class names, for an error message."""
    return ", ".join(classes[:NAMES_SHOWN]) + (" ..." if len(classes) > NAMES_SHOWN else "")
