"""Tests that released commands, configuration keys and Python signatures stay compatible, including defaults.

`released(NAME)` loads interface/NAME.json, the recorded interface of earlier releases.
"""

from __future__ import annotations

import importlib
import inspect
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gossip import spec
from gossip.apps.sweep import sweep_file
from gossip.cli import cli
from gossip.data.recipes import Recipe, RecipeFile
from gossip.data.sources.schema import Dialect, Field, PhotoLayout, Schema
from gossip.models.presets import PRESETS
from tests.released.archives import CHECKOUT
from tests.released.settings import Setting, breaking_changes, click_settings, released, schema_setting


@pytest.mark.parametrize("command", released("commands"))
def test_a_command_keeps_its_options(command: str) -> None:
    assert breaking_changes(released("commands")[command], click_settings(cli, command.split()[1:])) == []


def struct_settings(struct: type, prefix: str = "") -> dict[str, Setting]:
    schema = msgspec.json.schema(struct)["$defs"][struct.__name__]
    return {
        prefix + key: schema_setting(value, key in schema["required"]) for key, value in schema["properties"].items()
    }


def keys_by_type(types: dict[str, Any]) -> dict[str, Setting]:
    return {key: schema_setting(msgspec.json.schema(kind)) for key, kind in types.items()}


def test_experiments_keep_their_keys() -> None:
    keys = keys_by_type(spec.TOP_LEVEL)
    for name, section in spec.SECTIONS.items():
        keys |= struct_settings(section, f"{name}.")
    assert breaking_changes(released("keys")["experiment"], keys) == []


def test_recipes_keep_their_keys() -> None:
    assert (
        breaking_changes(released("keys")["recipe"], struct_settings(Recipe) | struct_settings(RecipeFile, "files."))
        == []
    )


def test_schemas_keep_their_keys() -> None:
    keys = struct_settings(Schema)
    for prefix, section in {"dialect.": Dialect, "columns.*.": Field, "photos.": PhotoLayout}.items():
        keys |= struct_settings(section, prefix)
    assert breaking_changes(released("keys")["schema"], keys) == []


def test_sweep_files_keep_their_keys() -> None:
    assert breaking_changes(released("keys")["sweep"], keys_by_type(sweep_file.KEYS)) == []


def test_presets_keep_their_layers() -> None:
    presets = released("package")["presets"]
    assert {name: list(PRESETS[name]) for name in presets} == presets


def test_the_package_keeps_its_extras_and_its_command() -> None:
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert set(released("package")["extras"]) <= set(project["optional-dependencies"])
    assert set(released("package")["entry_points"]) <= set(project["scripts"])


def test_events_keep_their_names() -> None:
    """Many events are too rare for any test here to see them, so look for their names in the sources."""
    sources = "".join(path.read_text(encoding="utf-8") for path in (CHECKOUT / "gossip").rglob("*.py"))
    literals = set(re.findall(r'"(\w+)"', sources))
    # The names of a member's states, such as "member_alive", are composed.
    assert [name for name in released("events") if name not in literals and not name.startswith("member_")] == []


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


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] if "torch" in name else []) for name in released("python")]
)
def test_a_module_keeps_its_names_and_signatures(name: str) -> None:
    if "torch" in name:
        pytest.importorskip("torch")
    module = importlib.import_module(name)
    names = released("python")[name]
    assert [f"{path}: {change}" for path, old in names.items() for change in api_changes(module, path, old)] == []
