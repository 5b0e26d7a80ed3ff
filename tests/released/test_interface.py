"""Tests that released commands, configuration keys and Python signatures stay compatible, including defaults.

`released(NAME)` loads interface/NAME.json, the recorded interface of earlier releases. It has only those Python names
that the user docs of a release show.
"""

import re
import tomllib
from typing import Any

import msgspec
import pytest

from gossip.apps.sweep import sweep_file
from gossip.builtin.models.presets import PRESETS
from gossip.builtin.spec.experiment import SECTIONS, TOP_LEVEL
from gossip.commands.cli import cli
from gossip.data.recipes import Recipe, RecipeFile
from gossip.data.sources.schema import Dialect, Field, PhotoLayout, Schema
from gossip.deploy.planning.program_report import TYPICAL_LINKS, plan_program
from gossip.loop.launch.environment import Launch
from gossip.loop.look import Look, Point
from tests.released.archives import CHECKOUT
from tests.released.comparing import assert_keys
from tests.released.readers import plain
from tests.released.settings import Setting, breaking_changes, click_settings, released, schema_setting
from tests.released.signatures import module_changes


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
    keys = keys_by_type(TOP_LEVEL)
    for name, section in SECTIONS.items():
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


def test_programs_keep_their_environment_variables() -> None:
    variables = dict.fromkeys(released("package")["run_variables"], "1") | {"GOSSIP_SCALING": "members"}
    assert Launch.read(variables).variables() == variables


@pytest.fixture(scope="module")
def literals() -> set[str]:
    """The words that the package's sources have as strings."""
    sources = "".join(path.read_text(encoding="utf-8") for path in (CHECKOUT / "gossip").rglob("*.py"))
    return set(re.findall(r'"(\w+)"', sources))


def test_other_environment_variables_keep_their_names(literals: set[str]) -> None:
    assert [name for name in released("package")["variables"] if name not in literals] == []


def test_a_programs_plan_keeps_its_json_keys() -> None:
    """The measurement is given, because `gossip plan -- COMMAND` takes seconds to make one."""
    points = [Point(step, (step - 1) * 0.5, 1e-3, 0.01) for step in range(1, 21)]
    look = Look(points=points, cosines=[(3, 0.3), (11, 0.3)], total_steps=5000, values=10**6, is_adam=True)
    assert_keys("program-plan", plain(plan_program(look, TYPICAL_LINKS[:1])))


def test_events_keep_their_names(literals: set[str]) -> None:
    """Many events are too rare for any test here to see them, so look for their names in the sources."""
    # The names of a member's states, such as "member_alive", are composed.
    assert [name for name in released("events") if name not in literals and not name.startswith("member_")] == []


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.slow] if "torch" in name else [])
        for name in released("python")
        if name != "gossip.keras"  # see test_keras.py
    ],
)
def test_a_module_keeps_its_names_and_signatures(name: str) -> None:
    if "torch" in name:
        pytest.importorskip("torch")
    assert module_changes(name) == []
