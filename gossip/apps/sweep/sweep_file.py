"""Reads a hyperparameter sweep's settings from a sweep file, or from an experiment file and command-line options.

Command-line options override the file. A point is one combination of hyperparameter values, and a trial trains one
point with one random seed.

A sweep file is TOML:

    spec = "mnist.toml"     # the experiment, relative to this file
    sample = "10%"          # like --sample; samples, seeds, random and stop_early work likewise
    [grid]
    train.learning_rate = [0.03, 0.1, 0.3]
    train.batch = "16..256" # a range, to be drawn from
"""

import difflib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from gossip.apps.sweep.promote import edit_toml
from gossip.apps.sweep.space import Choices, Point, draw, grid, parse_grid_arguments, read_table
from gossip.apps.sweep.trials import BaseConfig, check_points
from gossip.builtin.spec import find_experiment, parse, read_text
from gossip.data.sample import SAMPLE_EXPECTED
from gossip.errors import SpecError
from gossip.util.toml import parse_toml

SEEDS_MAX = 100
RANDOM_MAX = 10_000
_POSITIVE_INTEGER = "a whole number from 1"

KEYS: dict[str, Any] = {
    "spec": Annotated[str, Meta(min_length=1, description="the path of an experiment file")],
    "sample": Annotated[str | int, Meta(description=SAMPLE_EXPECTED)],
    "samples": Annotated[int, Meta(ge=1, le=10**15, description=f"{_POSITIVE_INTEGER}: the samples per trial")],
    "seeds": Annotated[int, Meta(ge=1, le=SEEDS_MAX, description=f"{_POSITIVE_INTEGER} to {SEEDS_MAX}")],
    "random": Annotated[int, Meta(ge=1, le=RANDOM_MAX, description=f"{_POSITIVE_INTEGER} to {RANDOM_MAX}")],
    "stop_early": Annotated[bool, Meta(description="true or false")],
    "grid": Annotated[dict[str, Any], Meta(description="a table of keys and their values")],
}


@dataclass(frozen=True, slots=True)
class SweepRequest:
    """The validated settings of a sweep. Every point gives a valid experiment."""

    base: BaseConfig
    points: list[Point]
    seed: int
    seeds: int
    stop_early: bool
    note: str = ""  # a message for the user about automatic changes to the experiment


def read_sweep(
    path: Path, grid_arguments: tuple[str, ...], options: Mapping[str, Any], backbone: str = ""
) -> SweepRequest:
    """Read and validate the settings of a sweep.

    Args:
        path: A sweep file or an experiment, as accepted by `find_experiment`.
        grid_arguments: The KEY=VALUES arguments of --grid.
        options: Command-line values for KEYS, which override the file's.
        backbone: Overrides model.backbone unless it is "".

    Raises:
        SpecError: If a file, an option or a resulting experiment is invalid.
    """
    path = find_experiment(path)
    text, table = _read(path)
    settings: dict[str, Any] = {}
    choices: Choices = {}
    if "grid" in table or "spec" in table:
        settings = _validate(table, path)
        choices = read_table(settings.get("grid", {}), str(path))
        spec_path = path.parent / settings["spec"]
        path = spec_path if spec_path.suffix else find_experiment(settings["spec"])
        text, table = _read(path)
    choices |= parse_grid_arguments(grid_arguments)
    settings |= options
    if not choices:
        raise SpecError(
            f"{path}: nothing to sweep over; expected --grid KEY=VALUES, such as train.learning_rate=0.03,0.1, "
            "or a sweep file with a table [grid]"
        )
    changes = {"data.sample": settings["sample"]} if settings.get("sample", "") != "" else {}
    seed = table.get("seed", 1)
    points = draw(choices, settings["random"], seed) if settings.get("random") else grid(choices)
    note = ""
    # `gossip sweep promote` writes its file from the experiment's text, so the backbone must be set in that text.
    if backbone:
        model_changes = {key: value for key, value in points[0].items() if key.startswith("model.")}
        experiment = parse(text, path, model_changes | {"model.backbone": backbone})
        note = experiment.note  # not empty if the backbone required further changes, so the whole text is rewritten
        text = experiment.to_toml() if note else edit_toml(text, {"model.backbone": experiment.model.backbone})
    base = BaseConfig(text, path, changes, settings.get("samples", 0), points[0])
    check_points(base, points)
    return SweepRequest(
        base, points, base.common_experiment().seed, settings.get("seeds", 1), bool(settings.get("stop_early")), note
    )


def _read(path: Path) -> tuple[str, dict[str, Any]]:
    """Return a file's TOML text and its parsed content. Raises SpecError if the file is invalid."""
    text = read_text(path)
    try:
        return text, parse_toml(text)
    except ValueError as error:
        raise SpecError(f"{path}: not valid TOML: {error}") from error


def _validate(table: dict[str, Any], path: Path) -> dict[str, Any]:
    """Validate the keys and types of a sweep file, and return a copy of it. Raises SpecError."""
    if "spec" not in table:
        raise SpecError(f'{path}: spec: missing; expected the path of an experiment file, such as spec = "mnist.toml"')
    for key, value in table.items():
        if key not in KEYS:
            suggestions = difflib.get_close_matches(key, KEYS, n=1, cutoff=0.5)
            hint = f"did you mean {suggestions[0]}?" if suggestions else f"known keys: {', '.join(KEYS)}"
            raise SpecError(f"{path}: {key} = {value!r}: unknown key of a sweep file; {hint}")
        try:
            msgspec.convert(value, KEYS[key])
        except msgspec.ValidationError as error:
            expected = KEYS[key].__metadata__[0].description
            raise SpecError(f"{path}: {key} = {value!r}: expected {expected}") from error
    return dict(table)
