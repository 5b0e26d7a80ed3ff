"""Works with either of the two packages that hold Lightning. Their classes are alike, but unrelated."""

import importlib
import sys
from contextlib import suppress
from typing import Any

from gossip.errors import SpecError

PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def callback_bases() -> tuple[type, ...]:
    """Return `Callback` of the packages that the program has imported, or else of the installed ones, if any."""
    bases = []
    for name in [name for name in PACKAGES if name in sys.modules] or PACKAGES:
        with suppress(ModuleNotFoundError):
            bases.append(importlib.import_module(name).Callback)
    return tuple(dict.fromkeys(bases))


def check_version(trainer: Any) -> None:
    """Raise SpecError for a trainer of Lightning 1, whose loops and loaders are built in another way."""
    modules = {cls.__module__ for cls in type(trainer).__mro__}
    for name in PACKAGES:
        if f"{name}.trainer.trainer" in modules and (version := sys.modules[name].__version__).startswith(("0.", "1.")):
            package = name.partition(".")[0]
            raise SpecError(f"this program uses {package} {version}: expected 2.0 or later; pip install -U {package}")


def callbacks_of(trainer: Any, *class_names: str) -> list[Any]:
    """Return the trainer's callbacks that are instances of these classes of Lightning. An old version may lack some."""
    modules = [sys.modules.get(f"{package}.callbacks") for package in PACKAGES]
    classes = tuple(getattr(module, name) for module in modules for name in class_names if hasattr(module, name))
    return [callback for callback in trainer.callbacks if isinstance(callback, classes)]
