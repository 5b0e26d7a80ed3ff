"""Updates a saved experiment when the user's data folder or table has changed.

An experiment does not refer to the user's files directly, but to a prepared copy in the cache, which is converted to
the binary format that training reads. The copy has a recipe, and an `Origin`, which records the files that it was made
from.
"""

import os
import tomllib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec

from gossip.builtin.backbones.catalog import NONE
from gossip.builtin.spec.experiment import Experiment, from_table
from gossip.builtin.spec.own_data import ORIGIN, Origin, open_prepared, plan_preparation
from gossip.data.chunks import RECIPE
from gossip.data.recipes import Recipe
from gossip.data.sources.account import load_file_summary
from gossip.data.sources.opening import source_fingerprint
from gossip.data.sources.preparing import Report
from gossip.data.sources.schema import ReadOptions
from gossip.data.store import cache_folder, recipe_cache_folder
from gossip.errors import SpecError
from gossip.platforms import shell


def with_current_data(
    experiment: Experiment, say: Callable[[str], object], report: Report = lambda done, total: None
) -> Experiment:
    """Return the experiment with its current data, which are prepared again if they have changed.

    An experiment loaded from an existing run's spec.toml is not updated, because a run keeps the data that it started
    with.

    Args:
        experiment: The saved experiment.
        say: Receives messages for the user.
        report: Receives the progress of the preparation.

    Raises:
        GossipError: If the changed data cannot be prepared.
    """
    recipe = experiment.recipe
    folder = Path(experiment.data.recipe).parent
    if (origin := _read_origin(folder)) is None:
        if note := changed_data_notice(recipe):
            say(note)
        return experiment
    path = Path(os.fsdecode(origin.path))
    if not path.exists():
        say(f"{path} is no longer there, so its prepared copy is used; if it has moved, run: gossip train NEW_PATH")
        return experiment
    read_options = ReadOptions.from_user(origin.schema_file, origin.group)
    if _is_unchanged(origin):
        return experiment
    old_data = open_prepared(folder)
    if old_data.is_table:
        preparation = plan_preparation(
            path,
            origin.label or ("" if read_options.schema else old_data.label),
            replace(origin.options, size=None),
            read_options=read_options,
        )
    else:  # keep the image size, because the model's layers were chosen for it
        options = replace(origin.options, size=recipe.shape[:2])
        preparation = plan_preparation(
            path, origin.label, options, backbone=recipe.backbone or NONE, read_options=read_options
        )
    new_data = preparation.result(say, report)
    for line in load_file_summary(new_data.folder).lines(new_data.warning_lines):
        say(line)
    if new_data.recipe.files == recipe.files:
        return experiment
    say(
        f"{path} has changed since the experiment was saved, and is used as it is now: "
        f"{_describe_changes(recipe, new_data.recipe)}"
    )
    updated_experiment = from_table(
        tomllib.loads(experiment.to_toml(str(new_data.folder / RECIPE))), source=experiment.name
    )
    return msgspec.structs.replace(updated_experiment, note=experiment.note)


def lacks_origin(experiment: Experiment) -> bool:
    """Return whether the experiment uses a cached copy that does not record its source, as in earlier versions."""
    folder = Path(experiment.data.recipe).parent
    return folder.parent == cache_folder().resolve() and _read_origin(folder) is None


def changed_data_notice(recipe: Recipe) -> str:
    """Return a message for the user if a run's data have changed since they were prepared here, or else ""."""
    origin = _read_origin(recipe_cache_folder(recipe))
    if origin is None:
        return ""
    path = Path(os.fsdecode(origin.path))
    if not path.exists() or _is_unchanged(origin):
        return ""
    return (
        f"files of {path} have changed, but a run keeps the data that it began with; to train on them as they are "
        f"now: gossip train {shell.quote(path)}"
    )


def _is_unchanged(origin: Origin) -> bool:
    try:
        options_key = ReadOptions.from_user(origin.schema_file, origin.group).cache_key()
    except SpecError:  # the schema is gone or broken
        return False
    return source_fingerprint(Path(os.fsdecode(origin.path))) + options_key == origin.stamp


def _read_origin(folder: Path) -> Origin | None:
    try:
        return msgspec.json.decode((folder / ORIGIN).read_bytes(), type=Origin)
    except OSError, msgspec.DecodeError:
        return None


def _describe_changes(old_recipe: Recipe, new_recipe: Recipe) -> str:
    parts = [
        f"{new_recipe.train_samples + new_recipe.test_samples:,} samples, previously "
        f"{old_recipe.train_samples + old_recipe.test_samples:,}"
    ]
    for verb, recipe, other_recipe in (("added", new_recipe, old_recipe), ("removed", old_recipe, new_recipe)):
        if names := sorted({*recipe.classes} - {*other_recipe.classes}):
            parts.append(f"classes {verb}: {', '.join(names)}")
    return "; ".join(parts)
