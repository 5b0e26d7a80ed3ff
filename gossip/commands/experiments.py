"""Resolves a command's SPEC|DATA argument and --backbone option to an experiment.

The argument is either an experiment file (SPEC) or a path to the user's data (DATA).
"""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands import data
from gossip.commands.output import progress
from gossip.errors import SpecError

if TYPE_CHECKING:
    from gossip.builtin.spec import Experiment


def is_data(spec: Path, *, has_schema: bool = False) -> bool:
    """Return whether the argument is a path to the user's data rather than an experiment.

    With a schema, a file's name decides, so that an odd row cannot make a table look like an experiment.

    Raises:
        SpecError: If there is nothing of that name, or a run. A missing .toml file counts as an experiment.
    """
    from gossip.builtin.spec import find_experiment, is_known
    from gossip.data.sources.opening import is_own_data
    from gossip.node.folder import RunFolder

    if spec.suffix != ".toml" and not spec.expanduser().exists() and not is_known(spec):
        find_experiment(spec)  # for a name without a folder, its error lists the built-in experiments
        raise SpecError(f"{spec}: no such file or folder; expected an experiment file, or your own pictures or table")
    if any(spec.glob("run.json")) and (spec / "events.jsonl").is_file():  # glob ignores a folder that is unreadable
        is_program = RunFolder(spec).description().is_program
        advice = "a program's run has none" if is_program else f"its experiment is {spec / 'spec.toml'}"
        raise SpecError(f"{spec}: holds a run, expected an experiment file or data; {advice}")
    is_described = has_schema and spec.suffix != ".toml" and spec.expanduser().is_file()
    return not is_known(spec) and (is_described or is_own_data(spec))


def read(spec: Path, backbone: str = "", changes: Mapping[str, Any] = {}) -> Experiment:
    """Load an experiment file or a built-in experiment, without computing backbone features. Raises GossipError."""
    from gossip.builtin.spec import load

    return refresh_if_data_changed(load(spec, {**changes, "model.backbone": backbone} if backbone else changes))


def refresh_if_data_changed(experiment: Experiment) -> Experiment:
    """Update the experiment if its source data have changed, and report that on stderr. Raises GossipError."""
    if not experiment.recipe.is_chunked:
        return experiment
    from gossip.builtin.spec.changed_data import lacks_origin, with_current_data

    if lacks_origin(experiment):
        click.echo("this file names a prepared copy of the data; if they have changed: gossip train DATA", err=True)
    with progress() as report:
        return with_current_data(experiment, partial(click.echo, err=True), report)


def read_or_suggest(spec: Path, backbone: str, nodes: int, changes: Mapping[str, Any] = {}) -> Experiment:
    """Load an experiment, or suggest one as `gossip train` does if `spec` is a data path. Raises GossipError."""
    if is_data(spec):
        return data.suggest_experiment(spec, nodes, "", "", changes, backbone)
    return read(spec, backbone, changes)


def ensure_features(experiment: Experiment) -> Experiment:
    """Compute the experiment's backbone features if needed, with progress on stderr. Raises GossipError."""
    if not experiment.lacks_features:
        return experiment
    from gossip.builtin.spec.features import with_features

    with progress() as report:
        return with_features(experiment, partial(click.echo, err=True), report)
