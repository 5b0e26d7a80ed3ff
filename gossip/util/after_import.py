"""Calls a function as soon as the program has imported an optional package, without importing it for that."""

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def call_after_import(package: str, function: Callable[[], object]) -> None:
    """Call `function` now if `package` is imported, and otherwise at the end of its import."""
    if sys.modules.get(package):
        function()
    else:
        sys.meta_path.insert(0, _Finder(package, function))


class _Finder:
    """Finds one package through the finders after it, and extends that package's loader."""

    def __init__(self, package: str, function: Callable[[], object]) -> None:
        self._package = package
        self._function = function

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name != self._package:
            return None
        finders = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)
        if spec is None or spec.loader is None:
            return spec
        load = spec.loader.exec_module

        def load_and_call(module: ModuleType) -> None:
            load(module)
            if module.__name__ == name:  # the modules of an archive share their loader
                self._function()

        spec.loader.exec_module = load_and_call  # type: ignore[method-assign]
        return spec
