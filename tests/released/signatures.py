"""Finds breaking changes in a module's names and signatures since the releases that interface/python.json records."""

import importlib
import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.released.settings import released


def format_parameter(parameter: inspect.Parameter) -> str:
    """Format a parameter as interface/python.json does: without its annotation, and the same on every system."""
    if isinstance(parameter.default, Path):
        return f"{parameter.name}=Path({parameter.default.as_posix()!r})"
    if inspect.isfunction(parameter.default):
        return f"{parameter.name}=function"
    return str(parameter.replace(annotation=parameter.empty))


def changed_parameters(old: list[str], function: Any) -> Iterator[str]:
    new = {
        format_parameter(param): param.kind
        for param in inspect.signature(function).parameters.values()
        if param.name != "self"
    }
    yield from (f"no longer takes {param}" for param in old if param not in ("*", *new))
    yield from (f"now requires {param}" for param in new if param not in old and param.isidentifier())
    count = next((index for index, param in enumerate(old) if param.startswith("*")), len(old))
    positional = [param for param, kind in new.items() if kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD]
    if positional[:count] != old[:count]:
        yield f"the positional parameters {old[:count]} became {positional}"


def api_changes(module: Any, path: str, old: dict[str, Any]) -> Iterator[str]:
    """Yield the breaking changes of `path`, which names a function, a class, or CLASS.MEMBER."""
    parent, _, name = path.rpartition(".")
    owner = getattr(module, parent) if parent else module
    if not hasattr(owner, name):
        if not (old.get("is_value") and name in inspect.get_annotations(owner)):  # a field without a default
            yield "removed"
        return
    attribute = getattr(owner, name)
    if old.get("is_value") and callable(attribute):
        yield "became a method"
    for base in old.get("bases", ()):
        if not base.startswith("_") and base not in [cls.__name__ for cls in attribute.__mro__]:
            yield f"no longer inherits from {base}"
    if "parameters" in old:
        yield from changed_parameters(old["parameters"], attribute)


def module_changes(name: str) -> list[str]:
    module = importlib.import_module(name)
    names = released("python")[name]
    return [f"{path}: {change}" for path, old in names.items() for change in api_changes(module, path, old)]
