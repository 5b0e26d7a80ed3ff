"""Refuses to start if the unrelated PyPI package `gossip` is installed alongside this one, `gossip-sgd`.

Both packages install into the same folder and overwrite each other's files. The check runs at every start, so it uses
only the standard library and just tests for two of the other package's files.
"""

from pathlib import Path

# Releases 0.1 to 2.5 of that package have one or both of these files. This package must have neither.
FOREIGN_FILES = ("hooks.py", "registry.py")


def refuse_foreign_files(folder: Path) -> None:
    """Raise ImportError if `folder` contains files of the unrelated `gossip` package."""
    for name in FOREIGN_FILES:
        if (folder / name).exists():
            raise ImportError(
                f"{folder} also holds files of an unrelated package that PyPI calls gossip ({name}), and each has "
                "overwritten parts of the other: run `pip uninstall gossip gossip-sgd`, then install gossip-sgd again"
            )
