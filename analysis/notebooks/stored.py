"""Finds the notebooks whose stored outputs are of an older version of gossip. It needs no Jupyter package."""

import json
from pathlib import Path

import gossip

FOLDER = Path(__file__).parent
SOURCES = sorted(FOLDER.glob("[0-9]*.py"))
VERSION_KEY = "gossip_version"  # in a notebook's metadata


def is_stale(source: Path) -> bool:
    """Return whether the .ipynb beside this source is missing, damaged, or was made by another version."""
    try:
        stored = json.loads(source.with_suffix(".ipynb").read_bytes())["metadata"][VERSION_KEY]
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return True
    return stored != gossip.__version__


def stale_notebooks() -> list[Path]:
    """Return the .ipynb files that have to be run again."""
    return [source.with_suffix(".ipynb") for source in SOURCES if is_stale(source)]
