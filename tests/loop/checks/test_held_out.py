"""Tests that a member is refused if it would train on another's held-out rows, and only then."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from gossip.errors import SpecError
from gossip.loop.checks.held_out import check_held_out_rows
from gossip.swarm.protocol.interface.messages import Status

ROWS = 300
Program = Callable[[np.random.Generator], tuple[Any, Any]]  # returns its training data, and its other data


class Dataset:
    """Has the name of PyTorch's class. Its samples must not be loaded."""

    def __init__(self, entries: Any = None) -> None:
        self.entries = entries

    def __len__(self) -> int:
        return ROWS if self.entries is None else len(self.entries)


class Subset(Dataset):
    def __init__(self, dataset: Dataset, indices: Any) -> None:
        self.dataset, self.indices = dataset, indices

    def __len__(self) -> int:
        return len(self.indices)


def features(seed: int = 0) -> Any:
    return np.random.default_rng(seed).normal(3, 2, (ROWS, 5))


def arrays(draw: np.random.Generator) -> tuple[Any, Any]:
    rows = draw.permutation(features())
    return rows[:240], rows[240:]


def standardised(draw: np.random.Generator) -> tuple[Any, Any]:
    training, held_out = arrays(draw)
    return tuple((part - training.mean(0)) / training.std(0) for part in (training, held_out))


def subsets(draw: np.random.Generator) -> tuple[Any, Any]:
    order = draw.permutation(ROWS)
    return Subset(Dataset(), order[:270]), Subset(Dataset(), order[270:])


def files(draw: np.random.Generator) -> tuple[Any, Any]:
    paths = [(f"/{draw.integers(99)}/{number}.jpg", number % 2) for number in draw.permutation(ROWS)]
    return Dataset(paths[:200]), Dataset(paths[200:])


def same_files_listed_otherwise(draw: np.random.Generator) -> tuple[Any, Any]:
    numbers = draw.permutation(ROWS)
    listed = Dataset([f"/{draw.integers(99)}/{number}.jpg" for number in numbers])
    return Subset(listed, np.flatnonzero(numbers < 240)), Subset(listed, np.flatnonzero(numbers >= 240))


def shuffled_training_rows(draw: np.random.Generator) -> tuple[Any, Any]:
    return draw.permutation(features()[:240]), features()[240:]


def augmented_in_advance(draw: np.random.Generator) -> tuple[Any, Any]:
    return features()[:240] + (draw.random((240, 1)) < 0.3), features()[240:]


def sample_of_the_training_rows(draw: np.random.Generator) -> tuple[Any, Any]:
    return draw.permutation(features())[:20], (features(), features(seed=1))


def drawn_anew(draw: np.random.Generator) -> tuple[Any, Any]:
    return draw.integers(4, size=(240, 4)), draw.integers(4, size=(60, 4))


def start(program: Program, seed: int, peers: list[Status]) -> Status:
    """Run the check in a program, and return the status that it publishes."""
    posted: dict[str, Any] = {}
    bulletin: Any = SimpleNamespace(peers=peers, refresh=lambda: None, post=posted.update)
    variables = program(np.random.default_rng(seed))
    check_held_out_rows(bulletin, variables[0], is_joiner=bool(peers))
    return Status(**posted)


@pytest.mark.parametrize("program", [arrays, standardised, subsets, files])
def test_a_split_needs_the_same_seed(program: Program) -> None:
    first = start(program, 1, [])
    assert start(program, 1, [first]) == first
    with pytest.raises(SpecError, match=r"give the split a seed.*--own-data"):
        start(program, 2, [first])


@pytest.mark.parametrize(
    "program",
    [
        same_files_listed_otherwise,
        shuffled_training_rows,
        augmented_in_advance,
        sample_of_the_training_rows,
        drawn_anew,
    ],
)
def test_harmless_differences_are_accepted(program: Program) -> None:
    first = start(program, 1, [])
    assert all(start(program, seed, [first]).held_out for seed in range(2, 6))
