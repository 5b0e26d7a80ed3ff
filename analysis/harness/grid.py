"""Runs a measurement for each combination of its settings, and provides temporary folders for such runs."""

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
    """Call `measure` for each combination of settings, and yield a row with the settings and the metrics.

    Args:
        measure: Takes one keyword argument per axis, and returns a dict of metrics.
        seeds: If given, `measure` is called once per seed with the keyword `seed`, and the metrics are averaged.
        **axes: The values to try for each keyword argument.

    Raises:
        SystemExit: If `seeds` is empty.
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
def temporary_folder(*, as_cache: bool = False) -> Iterator[Path]:
    """Yield a temporary folder. With `as_cache`, gossip uses it in place of the user's data cache."""
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, {"GOSSIP_CACHE": folder} if as_cache else {}):
        yield Path(folder)
