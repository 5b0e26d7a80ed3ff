"""Runs a measurement for each combination of its settings, and gives it a temporary folder."""

import itertools
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

Row = dict[str, Any]


def grid(measure: Callable[..., Row], seeds: Sequence[int] | None = None, **axes: Iterable[Any]) -> Iterator[Row]:
    """A row for each combination of the axes' values, which `measure` gets as keywords, with the figures it returns.

    With `seeds` it also gets each of them as `seed`, and the row has the figures' means.
    """
    if seeds is not None and not seeds:
        raise SystemExit("--seeds: expected at least one")
    for values in itertools.product(*axes.values()):
        setting = dict(zip(axes, values, strict=True))
        if seeds is None:
            yield setting | measure(**setting)
        else:
            runs = [measure(**setting, seed=seed) for seed in seeds]
            yield setting | {key: fmean(run[key] for run in runs) for key in runs[0]}


@contextmanager
def scratch(*, as_cache: bool = False) -> Iterator[Path]:
    """A temporary folder. as_cache: data that gossip prepares meanwhile goes there, not into the user's cache."""
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, {"GOSSIP_CACHE": folder} if as_cache else {}):
        yield Path(folder)
