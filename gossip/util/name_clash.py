"""Refuses to start if PyPI's unrelated package `gossip` is installed too: both overwrite files in the same folder.

Recognises that package by a few file names. Runs at every start, so it uses the standard library only, and looks up two
files.
"""

from __future__ import annotations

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
