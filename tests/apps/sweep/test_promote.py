"""Tests "promotion": writing a sweep trial's hyperparameters into the experiment file, keeping its comments."""

import json
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.apps.sweep.promote import edit_toml, promoted_spec
from gossip.apps.sweep.sweep_file import read_sweep
from gossip.apps.sweep.trials import BaseConfig
from gossip.builtin.models.layers import preset_layers, resolve_layers
from gossip.builtin.models.layout import parameter_layout
from gossip.builtin.models.portable import pack
from gossip.builtin.spec import load, parse

TEXT = """\
# Mine.
seed = 3            # lucky

[data]
recipe = "glyphs"   # drawn

[ model ]
layers = [          # as in the paper
    "dense 64",     # was 32
    "relu",
    "dense 10",
]

[train]             # tuned by hand
batch = 32   # "as # usual"
  learning_rate=0.1

# about exchanges
[exchange]
blocks = 0.25
"""


def promote(tmp_path: Path, text: str, point: dict[str, Any]) -> tuple[str, bool]:
    base = BaseConfig(text, tmp_path / "mine.toml", {"data.sample": "10%"})
    return promoted_spec(base, point, tmp_path / "best.toml", adds_scaling=True)


def test_values_change_and_comments_stay(tmp_path: Path) -> None:
    point = {"train.batch": 64, "train.learning_rate": 0.03, "train.momentum": 0.5}
    text, has_comments = promote(tmp_path, TEXT, point)
    assert has_comments
    removed_lines, added_lines = (set(a.splitlines()) - set(b.splitlines()) for a, b in ((TEXT, text), (text, TEXT)))
    assert removed_lines == {'batch = 32   # "as # usual"', "  learning_rate=0.1"}
    assert added_lines == {
        'batch = 64   # "as # usual"',
        "  learning_rate=0.03",
        "momentum = 0.5",
        'scaling = "recipe"',
    }
    experiment = parse(text, tmp_path / "best.toml")
    assert (experiment.train.batch, experiment.train.momentum, experiment.seed) == (64, 0.5, 3)
    assert experiment.data.sample == ""  # the sweep's --sample is not copied


def test_promotion_keeps_explicit_scaling(tmp_path: Path) -> None:
    text, _ = promote(tmp_path, '[model]\npreset = "mlp"\n[train]\nscaling = "none"', {"train.batch": 8})
    assert parse(text, tmp_path / "x.toml").train.scaling == "none"


def test_promoting_a_preset_or_layer_list_replaces_the_existing_layers(tmp_path: Path) -> None:
    text, has_comments = promote(tmp_path, TEXT, {"model.preset": "lenet"})
    assert has_comments and "dense 64" not in text and parse(text, tmp_path / "x.toml").model.preset == "lenet"
    text, has_comments = promote(tmp_path, TEXT, {"model.layers": ["dense 7", "relu", "dense 10"]})
    assert has_comments and parse(text, tmp_path / "x.toml").model.layers[0] == "dense 7"


def test_section_that_is_missing_is_added(tmp_path: Path) -> None:
    text, has_comments = promote(tmp_path, '[model]\npreset = "mlp"  # small', {"train.batch": 8, "data.sample": "5%"})
    assert has_comments and "# small" in text
    experiment = parse(text, tmp_path / "x.toml")
    assert (experiment.train.batch, experiment.data.sample) == (8, "5%")


@pytest.mark.parametrize(
    "text",
    [
        'model.preset = "mlp"\ntrain.batch = 32  # mine\nmodel.freeze = []\n',
        'model = { preset = "mlp" }\ntrain = { batch = 32 }  # mine\n',
        '[model]\npreset = "mlp"\n["train"]\n"batch" = 32  # mine',
        TEXT.replace("lucky", "mine"),
    ],
    ids=["dotted keys", "inline tables", "quoted keys", "sections"],
)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_comments_survive_any_toml_layout_and_encoding(tmp_path: Path, text: str, encoding: str, newline: str) -> None:
    """One key is changed, one is added, one replaces another, and one needs a new section."""
    (tmp_path / "mine.toml").write_text(text, encoding=encoding, newline=newline)
    base = read_sweep(tmp_path / "mine.toml", ("train.batch=8",), {}).base
    point = {"train.batch": 8, "train.momentum": 0.5, "model.layers": ["dense 10"], "data.sample": "5%"}
    new_text, has_comments = promoted_spec(base, point, tmp_path / "mine.toml")
    assert has_comments and "# mine" in new_text and "\r" not in new_text
    assert parse(new_text, base.path) == parse(text, base.path, point)


def test_incorrect_edit_falls_back_to_a_generated_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If editing the text gives the wrong values, the experiment is written from scratch, without comments."""
    monkeypatch.setattr("gossip.apps.sweep.promote.edit_toml", lambda text, changes: text)
    text, has_comments = promote(tmp_path, TEXT, {"train.batch": 8})
    assert not has_comments and parse(text, tmp_path / "x.toml").train.batch == 8


def test_recipe_path_is_made_relative_to_the_output(tmp_path: Path) -> None:
    (tmp_path / "here").mkdir()
    (tmp_path / "there").mkdir()
    recipe = (Path(__file__).parents[3] / "datasets" / "glyphs.toml").read_text()
    (tmp_path / "here" / "own.toml").write_text(recipe)
    base = BaseConfig('[data]\nrecipe = "own.toml"  # ours\n[model]\npreset = "mlp"\n', tmp_path / "here" / "mine.toml")
    out = tmp_path / "there" / "best.toml"
    text, has_comments = promoted_spec(base, {"train.batch": 8}, out)
    out.write_text(text)
    assert has_comments and "# ours" in text and load(out).recipe.name == "glyphs"


def test_init_path_is_made_relative_to_the_output(tmp_path: Path) -> None:
    """The path may come from the file or from the sweep's grid."""
    for folder in ("here", "there"):
        (tmp_path / folder).mkdir()
    layers = resolve_layers(preset_layers("mlp"), (28, 28, 1), 10)
    weights = np.zeros(list(parameter_layout(layers).values())[-1].end, np.float32)
    for seed, name in enumerate(("a", "b")):
        content = pack(layers, [f"class {n}" for n in range(10)], (0.2,), (1.0,), weights + seed)
        (tmp_path / "here" / f"{name}.safetensors").write_bytes(content)
    base = BaseConfig('[model]\npreset = "mlp"\ninit = "a.safetensors"  # ours\n', tmp_path / "here" / "mine.toml")
    out = tmp_path / "there" / "best.toml"
    for point, name in (({"train.batch": 8}, "a"), ({"model.init": "b.safetensors"}, "b")):
        text, has_comments = promoted_spec(base, point, out)
        assert has_comments and f'init = "../here/{name}.safetensors"  # ours' in text
        assert parse(text, out).model.init == str(tmp_path / "here" / f"{name}.safetensors")


values = st.integers(-9, 9) | st.text(max_size=9) | st.lists(st.text(max_size=5), max_size=3) | st.booleans()


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["a", "b.x", "b.y", "c.z"]), values), values, st.text("# \t'\"", max_size=6))
def test_edited_toml_parses_to_the_expected_values(changes: dict[str, Any], old: Any, comment: str) -> None:
    """Editing must set exactly the requested keys, for arbitrary values and comments."""
    text = f"a = {json.dumps(old, ensure_ascii=False)} #{comment}\n# [b]\n[b]\nx = 1 #{comment}\n[c] #{comment}\n"
    if any(ord(char) < 32 or ord(char) == 127 or 0xD800 <= ord(char) <= 0xDFFF for char in str(old)):
        return
    try:
        expected = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return
    for key, value in changes.items():
        section, _, name = key.rpartition(".")
        (expected[section] if section else expected)[name] = value
    assert tomllib.loads(edit_toml(text, changes)) == expected
