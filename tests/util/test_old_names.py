"""Tests that moved modules can still be imported by their old names."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest

from gossip.history import NodeHistory
from gossip.util.old_names import MOVED

CHECKOUT = Path(__file__).parents[2]
RELEASED_MODULES = Path(__file__).with_name("released_modules.txt").read_text(encoding="utf-8").splitlines()[1:]


def test_every_module_of_a_released_version_can_be_imported() -> None:
    """Fails if a module was moved or deleted without an entry in MOVED, or if an entry in MOVED or RENAMED is stale."""
    failures = []
    for name in RELEASED_MODULES:
        path = CHECKOUT / name.replace(".", "/")
        is_in_place = path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()
        if is_in_place:
            continue
        if name.startswith("gossip.torch."):  # PyTorch is optional, and takes seconds to import
            assert (CHECKOUT / MOVED[name].replace(".", "/")).with_suffix(".py").is_file(), name
            continue
        try:
            importlib.import_module(name)
        except (ImportError, AttributeError) as error:
            failures.append(f"{name}: {error}")
    assert not failures, "\n".join(failures)


def test_old_imports_return_the_same_objects() -> None:
    """Old and new names must give the same class, or an `except` clause with one name would miss the other."""
    from gossip.launcher import Launcher  # type: ignore[import-not-found]
    from gossip.protocol.pace import decide  # type: ignore[import-not-found]
    from gossip.story import Story  # type: ignore[import-not-found]

    assert Story is NodeHistory
    assert Launcher.__module__ == "gossip.deploy.local" and callable(decide)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("gossip.never_was")
    with pytest.raises(ModuleNotFoundError, match=r"gossip\.web\.never_was"):
        importlib.import_module("gossip.web.never_was")


def test_function_that_was_split_off_is_found_under_its_old_module() -> None:
    from gossip.mixing.mixer import warm_up  # type: ignore[import-not-found]

    assert warm_up.__module__ == "gossip.mixing.warmup"
