"""Finds the samples on which `gossip eval` evaluates a model, from its run, --recipe and --data-dir.

In some runs, each member trains on its own private data and holds out a part of that data for testing.
"""

import filecmp
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from gossip.builtin.runs.held_out_photos import Previews, are_new_photos, held_out_photos, previews_of, with_features
from gossip.builtin.runs.labelled_table import held_out_table
from gossip.builtin.runs.trained_model import TrainedModel
from gossip.builtin.spec.members_data import Own, in_form
from gossip.builtin.spec.private_data import real_data
from gossip.commands.output import progress
from gossip.data.recipes import Recipe, find_recipe
from gossip.data.sources.recognising import is_table
from gossip.data.sources.schema import ReadOptions
from gossip.data.store import Dataset, load_dataset
from gossip.errors import DataError, GossipError, SpecError
from gossip.node.folder import RunFolder

NAMES_SHOWN = 5


@dataclass(frozen=True, slots=True)
class HeldOut:
    """The samples to evaluate a model on.

    Attributes:
        dataset: The samples as model inputs, labelled with the model's class indices.
        notes: Messages that tell the user which samples are evaluated.
        previews: Thumbnails of the original photos if the samples are backbone features, otherwise None.
    """

    dataset: Dataset
    notes: Sequence[str] = ()
    previews: Previews | None = None


def held_out_for(model: TrainedModel, name: str, data_dir: str, recipe_name: str) -> HeldOut:
    """Load the held-out samples for a model.

    Args:
        model: The model to evaluate.
        name: The model's name in error messages.
        data_dir: The value of --data-dir, or "".
        recipe_name: The value of --recipe, or "".

    Raises:
        GossipError: If the samples cannot be found, or do not fit the model.
    """
    recipe = find_recipe(recipe_name) if recipe_name else model.recipe
    data_path = Path(data_dir).expanduser()
    uses_member_data = recipe is not None and recipe.is_own
    if model.backbone and data_dir and not recipe_name and are_new_photos(data_path, recipe):
        with progress("computing features") as report:
            dataset, previews, notes = held_out_photos(data_path, model, report)
        return HeldOut(dataset, notes, previews)
    if recipe is None:
        raise SpecError(f"{name}: does not say what it was trained on; choose a data set with --recipe")
    _check_compatible(model, name, recipe)
    if uses_member_data and data_dir and (not is_table(data_path) or _member_run(model, data_path)):
        held_out = _held_out_member_data(model, recipe, data_path)
    elif data_dir and is_table(data_path):
        dataset, warnings = held_out_table(data_path, model, recipe)
        held_out = HeldOut(
            dataset,
            [f"all rows of {data_path.name} are evaluated, including any that the model was trained on", *warnings],
        )
    else:
        folder = data_dir or model.data_dir
        recipe, folder = real_data(recipe, folder)  # a model trained on synthetic samples is tested on the originals
        dataset = load_dataset(recipe, folder, parts=("test",))
        held_out = HeldOut(dataset, previews=previews_of(recipe, folder, dataset) if recipe.backbone else None)
    if model.backbone and not recipe.backbone:
        with progress("computing features") as report:
            dataset, previews = with_features(held_out.dataset, model, report)
        held_out = replace(held_out, dataset=dataset, previews=previews)
    labels = _remap_labels(held_out.dataset.test_labels, recipe, model)
    return replace(held_out, dataset=replace(held_out.dataset, test_labels=labels))


def _held_out_member_data(model: TrainedModel, recipe: Recipe, data_path: Path) -> HeldOut:
    """Split the data in the same way as during training, and return the held-out part."""
    with progress() as report:
        # `Own` describes a member's local data. `in_form` converts them to the recipe's classes and input format.
        read_options = _saved_read_options(model, data_path)
        prepared = in_form(Own(data=data_path, report=report, without_epsilon=True, read_options=read_options), recipe)
    folder = str(prepared.folder)
    dataset = load_dataset(recipe, folder, parts=("test",))
    role = "is" if is_table(data_path) else "may be"
    notes = [f"{data_path.name} {role} a member's data, so only the part that a member holds out counts"]
    if not recipe.backbone:
        with suppress(DataError):  # the table is read only for its warnings, so a failure is harmless
            notes += held_out_table(data_path, model, recipe)[1] if is_table(data_path) else []
        return HeldOut(dataset, notes)
    return HeldOut(dataset, [*notes, *prepared.warning_lines], previews_of(recipe, folder, dataset))


def _member_run(model: TrainedModel, data: Path) -> dict[str, Any]:
    """Return the notes of a run on this machine that has trained the model on these data, or {} if none is found."""
    from gossip.builtin.runs.folder import read_experiment

    own_folder = model.path if model.path.is_dir() else model.path.parent
    nearby = (own_folder.resolve().parent, Path(), Path("runs"))
    for folder in (own_folder, *(file.parent for parent in nearby for file in parent.glob("*/run.json"))):
        with suppress(GossipError, OSError):
            run = RunFolder(folder)
            # "brought" is the path of the data that the node was started with.
            brought = (notes := run.notes()).get("node", {}).get("brought")
            is_same_file = brought and (brought == str(data.resolve()) or filecmp.cmp(brought, data, shallow=False))
            is_unchanged = is_same_file and Path(brought).stat().st_mtime <= run.model.stat().st_mtime
            if (is_unchanged or (is_same_file and data.is_dir())) and read_experiment(run).recipe == model.recipe:
                return notes
    return {}


def _saved_read_options(model: TrainedModel, data: Path) -> ReadOptions:
    """Return the --schema and --group with which the run read these data. Other values would change the split."""
    saved_options = _member_run(model, data).get("own", {})
    return ReadOptions.from_user(saved_options.get("schema"), saved_options.get("group", ""))


def _remap_labels(labels: np.ndarray, recipe: Recipe, model: TrainedModel) -> np.ndarray:
    """Convert the recipe's labels to the model's class indices, matching the classes by name."""
    return np.take(np.array([model.classes.index(name) for name in recipe.classes], np.uint16), labels)


def _check_compatible(model: TrainedModel, name: str, recipe: Recipe) -> None:
    """Raise SpecError if the model cannot read the recipe's samples, or has other classes."""
    advice = "choose another with --recipe"
    model_file = model.found  # the contents of the model's file
    # The shape is (height, width, channels).
    are_pictures = recipe.dtype == "uint8" and recipe.shape[0] > 1 and recipe.shape[2] in (1, 3)
    if not (model.backbone and are_pictures):  # a backbone accepts pictures of any size
        if model_file.backbone_sha256 != (recipe.backbone_sha256 or ""):
            model_backbone, recipe_backbone = (
                f"the backbone {backbone}" if backbone else "no backbone"
                for backbone in (model_file.backbone, recipe.backbone)
            )
            suffix = " with other weights" if model_backbone == recipe_backbone else ""
            raise SpecError(
                f"{name}: the model has {model_backbone}, recipe {recipe.name} is for {recipe_backbone}{suffix}; "
                f"{advice}"
            )
        actual = (recipe.shape, len(recipe.classes))
        expected = (model_file.shape, len(model_file.classes))
        if recipe.shape != model_file.shape or (actual != expected and not model.backbone):
            raise SpecError(
                f"{name}: the model is for {_describe_images(*expected)}, recipe {recipe.name} has "
                f"{_describe_images(*actual)}; {advice}"
            )
    if sorted(recipe.classes) != sorted(model.classes):
        raise SpecError(
            f"{name}: the model knows the classes {_format_class_names(model.classes)}, recipe {recipe.name} has "
            f"{_format_class_names(recipe.classes)}; {advice}"
        )


def _describe_images(shape: tuple[int, int, int], classes: int) -> str:
    return f"images of {'x'.join(map(str, shape))} in {classes} classes"


def _format_class_names(classes: tuple[str, ...]) -> str:
    """List the first few class names, for an error message."""
    return ", ".join(classes[:NAMES_SHOWN]) + (" ..." if len(classes) > NAMES_SHOWN else "")
