"""Finds the files shipped with gossip that users select by name: data recipes and experiments."""

from __future__ import annotations

from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]


def shipped_folder(name: str, in_checkout: str) -> Path:
    """The folder `name` inside the package, else `in_checkout`. Wheels have the first: setup.py puts it there.

    The package is tried first: next to an installed package, a folder such as `datasets` belongs to another project.
    """
    inside = PACKAGE / name
    return inside if inside.is_dir() else PACKAGE.parent / in_checkout


def recipe_folder() -> Path:
    """Holds NAME.toml for each data set that is known by name."""
    return shipped_folder("_datasets", "datasets")


def experiment_folder() -> Path:
    """Holds NAME.toml for each experiment that is known by name."""
    return shipped_folder("_experiments", "deploy/experiments")
