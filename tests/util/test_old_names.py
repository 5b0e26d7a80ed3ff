"""Modules that moved are found by their old names too."""

from __future__ import annotations

import importlib

import pytest

from gossip.history import NodeHistory
from gossip.util.old_names import MOVED


@pytest.mark.parametrize("old", MOVED)
def test_an_old_name_is_the_very_same_module(old: str) -> None:
    """Else a class would exist twice, and an `except` miss the error it names."""
    assert importlib.import_module(old) is importlib.import_module(MOVED[old])


def test_old_imports_give_what_they_gave() -> None:
    """As a program of an earlier version has them."""
    from gossip.launcher import Launcher  # type: ignore[import-not-found]
    from gossip.protocol.pace import decide  # type: ignore[import-not-found]
    from gossip.story import Story  # type: ignore[import-not-found]

    assert Story is NodeHistory
    assert Launcher.__module__ == "gossip.deploy.local" and callable(decide)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("gossip.never_was")
