"""Builds and validates the configuration of each trial of a hyperparameter sweep.

A point is one combination of hyperparameter values, and a trial trains one point with one random seed. The setting
`data.sample` selects a subset of the training data, and `train.samples` is the total number of samples to process.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

from gossip.apps.sweep.space import Point
from gossip.apps.sweep.trial import budget, training_set_size
from gossip.builtin.spec import Experiment, parse
from gossip.errors import SpecError
from gossip.util.toml import parse_toml


@dataclass(frozen=True, slots=True)
class BaseConfig:
    """The configuration that all trials share: the experiment file's text and the command line's overrides."""

    text: str
    path: Path  # names the file in errors; paths in the file are relative to its folder
    changes: Mapping[str, Any] = field(default_factory=dict)
    samples: int = 0  # samples that each trial trains on; 0: as many epochs as the file asks for
    # The sweep's first point, which supplies any required settings that the file leaves to the sweep.
    first: Mapping[str, Any] = field(default_factory=dict)

    def experiment(self, point: Mapping[str, Any], seed: int | None = None) -> Experiment:
        """Return the experiment with a point's values applied. Raises SpecError if it is invalid."""
        seed_override = {} if seed is None else {"seed": seed}
        return parse(self.text, self.path, {**self.changes, **point, **seed_override})

    def common_experiment(self) -> Experiment:
        """Return the first point's experiment, whose name, seed, data and classes all trials share."""
        return self.experiment(self.first)

    def with_features(self, compute_features: Callable[[Experiment], Experiment]) -> BaseConfig:
        """Return a copy that trains on precomputed backbone features, if the experiment still needs them.

        Features are computed only for data.sample, so the validation samples come from that subset too. If the sweep
        varies data.sample, they are computed for all data.

        Args:
            compute_features: Computes the features and returns the experiment that uses them.

        Raises:
            GossipError: If computing the features fails.
        """
        if not self.common_experiment().lacks_features:
            return self
        all_data = {"data.sample": ""} if "data.sample" in self.first else {}
        feature_experiment = compute_features(self.experiment({**self.first, **all_data}))
        return replace(self, changes={**self.changes, "data.recipe": feature_experiment.data.recipe, "data.sample": ""})

    def sample_budget(self, experiment: Experiment) -> int:
        """Return the total number of samples that a trial processes."""
        return self.samples or budget(experiment, self._original_experiment())

    def _original_experiment(self) -> Experiment:
        """Return the experiment with the file's own subset size, from which the number of epochs is derived."""
        return parse(self.text, self.path, {k: v for k, v in self.first.items() if k != "data.sample"})

    def identity(self) -> str:
        """Return a hash of 16 hex digits that is equal for sweeps whose trials are comparable.

        It covers the experiment, its data and the options, but neither the points nor the file's comments.
        """
        experiment = self.common_experiment()
        # The description of the data, and the hash of the initial weights unless the sweep varies them.
        inputs = [
            msgspec.to_builtins(experiment.recipe),
            "model.init" not in self.first and experiment.model.init_sha256,
        ]
        content = [parse_toml(self.text), dict(self.changes), self.samples, inputs]
        return hashlib.sha256(json.dumps(content, sort_keys=True, default=str).encode()).hexdigest()[:16]

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"path": str(self.path.absolute())}


def base_from_json(document: Mapping[str, Any]) -> BaseConfig:
    return BaseConfig(
        document["text"], Path(document["path"]), document["changes"], document["samples"], document["first"]
    )


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a sweep. `number` is its row, from 1. Trials that differ only in their seed share a row."""

    number: int
    point: Point
    seed: int

    @property
    def key(self) -> str:
        """The key of the trial's saved result. It stays the same when the sweep is resumed."""
        return trial_key(self.point, self.seed)


def trial_key(point: Mapping[str, Any], seed: int) -> str:
    return json.dumps([point, seed], sort_keys=True)


def check_points(base: BaseConfig, points: list[Point]) -> None:
    """Check every point's experiment before any training. Raises SpecError."""
    for point in points:
        experiment = base.experiment(point)
        try:
            training_set_size(experiment)
        except SpecError as error:
            raise SpecError(
                f"{base.path}: data.sample = {experiment.data.sample!r}, after the validation split: {error}"
            ) from error


def list_trials(rows: list[tuple[int, Point]], first_seed: int, seeds: int) -> list[Trial]:
    """List all trials seed by seed, so that every row gets a first result early."""
    return [Trial(number, point, (first_seed + k) % 2**32) for k in range(seeds) for number, point in rows]
