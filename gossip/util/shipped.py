"""Finds the files shipped with gossip that users select by name: data recipes and experiments."""

from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]


def shipped_folder(name: str, in_checkout: str) -> Path:
    """Return the package's folder `name`, which setup.py adds to wheels, or else `in_checkout` in the repository.

    The package is tried first, because an installed package's parent is site-packages, where a folder such as
    `datasets` would belong to another project.
    """
    package_folder = PACKAGE / name
    return package_folder if package_folder.is_dir() else PACKAGE.parent / in_checkout


def recipe_folder() -> Path:
    """Return the folder with a NAME.toml for each built-in data set."""
    return shipped_folder("_datasets", "datasets")


def experiment_folder() -> Path:
    """Return the folder with a NAME.toml for each built-in experiment."""
    return shipped_folder("_experiments", "deploy/experiments")
