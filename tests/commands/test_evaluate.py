"""gossip eval and gossip predict: a run's model, or a bare file that came from elsewhere."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner, Result
from PIL import Image

from gossip.cli import cli
from gossip.data.images import read_image
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.models.layers import resolve_layers
from gossip.models.model import build_model
from gossip.models.portable import pack
from gossip.runs import RunFolder
from gossip.runs.trained_model import open_model
from gossip.spec import load, recipe_to_toml
from gossip.spec.members_data import Own, begin_with
from gossip.spec.own_data import experiment_for

RECIPE = find_recipe("glyphs")
DIGIT = Path(__file__).parents[2] / "docs" / "digit.png"


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    """Of a model that nobody trained."""
    (tmp_path / "small.toml").write_text('[data]\nrecipe = "glyphs"\n[model]\nlayers = ["dense 10"]\n')
    experiment = load(tmp_path / "small.toml")
    run = RunFolder.create(experiment, tmp_path / "run")
    model = build_model(experiment.layers, RECIPE.mean, RECIPE.std)
    run.save_model(model, model.init(4), experiment)
    return run


def gossip(*words: str | Path) -> Result:
    return CliRunner().invoke(cli, [str(word) for word in words])


def result(*words: str | Path) -> dict[str, Any]:
    ran = gossip(*words, "--json")
    assert ran.exit_code == 0, ran
    return json.loads(ran.output.splitlines()[-1])


def test_a_bare_file_is_as_good_as_its_run(run: RunFolder, tmp_path: Path) -> None:
    """It may be all that reached this machine."""
    bare = run.model.rename(tmp_path / "elsewhere.safetensors")
    run.model.write_bytes(bare.read_bytes())
    judged, seen = result("eval", bare), result("predict", bare, DIGIT)
    assert judged["samples"] == RECIPE.test_samples and seen["run"] == str(bare)
    assert judged | {"run": ""} == result("eval", run.path) | {"run": ""}
    assert seen | {"run": ""} == result("predict", run.path, DIGIT) | {"run": ""}
    assert sum(seen["probabilities"].values()) == pytest.approx(1, abs=1e-5)


def test_a_file_that_does_not_say_what_it_learnt_from_is_judged_by_a_recipe(tmp_path: Path) -> None:
    layers = resolve_layers(("dense classes",), RECIPE.shape, 10)
    x = build_model(layers, RECIPE.mean, RECIPE.std).init(1)
    bare = tmp_path / "bare.safetensors"
    bare.write_bytes(pack(layers, RECIPE.classes, RECIPE.mean, RECIPE.std, x))
    assert "choose a data set with --recipe" in str(gossip("eval", bare).exception)
    assert 0 <= result("eval", bare, "--recipe", "glyphs")["accuracy"] < 0.5
    assert set(result("predict", bare, DIGIT)["probabilities"]) == set(RECIPE.classes)


def test_classes_are_told_by_name_whatever_their_order(run: RunFolder, tmp_path: Path) -> None:
    """By their places a model of 96 % was worth nothing on the same data; other classes are no data for it."""
    glyphs = recipe_to_toml(RECIPE)
    assert '["0", "1", ' in glyphs
    (tmp_path / "turned.toml").write_text(glyphs.replace('["0", "1", ', '["1", "0", '))
    usual, turned = (result("eval", run.path, "--recipe", name) for name in ("glyphs", tmp_path / "turned.toml"))
    assert turned["classes"] == usual["classes"]
    rows = [turned["confusion"][place] for place in (1, 0, *range(2, 10))]  # the images that it calls 1 are zeros
    assert rows == usual["confusion"]
    (tmp_path / "letters.toml").write_text(glyphs.replace('["0", "1", ', '["a", "b", '))
    why = str(gossip("eval", run.path, "--recipe", tmp_path / "letters.toml").exception)
    assert "the model knows the classes 0, 1, 2, 3, 4 ..., recipe glyphs has a, b, 2, 3, 4 ..." in why


def test_a_recipe_of_other_images_is_refused(tmp_path: Path) -> None:
    layers = resolve_layers(("dense classes",), (8, 8, 1), 2)
    x = build_model(layers, (0.5,), (1,)).init(1)
    bare = tmp_path / "bare.safetensors"
    bare.write_bytes(pack(layers, ("a", "b"), (0.5,), (1,), x))
    why = str(gossip("eval", bare, "--recipe", "glyphs").exception)
    assert "the model is for images of 8x8x1 in 2 classes, recipe glyphs has images of 28x28x1 in 10 classes" in why


def drawn(path: Path, ink: int, ground: int) -> Path:
    """A one, or a minus that stands."""
    pixels = np.full((28, 28), ground, np.uint8)
    pixels[5:23, 12:15] = ink
    Image.fromarray(pixels).save(path)
    return path


def test_a_digit_on_paper_is_swapped_for_a_digit_model_and_said_to_be(run: RunFolder, tmp_path: Path) -> None:
    """Its training images are light on dark for certain: we drew them."""
    light, dark = drawn(tmp_path / "light.png", 255, 0), drawn(tmp_path / "dark.png", 0, 255)
    assert "the picture was inverted" in gossip("predict", run.path, dark).output
    assert "swapped" not in gossip("predict", run.path, light).output
    seen, swapped = result("predict", run.path, light), result("predict", run.path, dark)
    assert (seen["inverted"], swapped["inverted"]) == (False, True)
    assert seen["probabilities"] == swapped["probabilities"]
    as_it_is = result("predict", run.path, dark, "--no-invert")
    assert not as_it_is["inverted"] and as_it_is["probabilities"] != seen["probabilities"]
    assert result("predict", run.path, light, "--invert")["probabilities"] == as_it_is["probabilities"]


@pytest.mark.parametrize(("mean", "advice"), [(0.9, False), (0.1, True)])
def test_any_other_model_gets_the_picture_as_it_is(tmp_path: Path, mean: float, advice: bool) -> None:
    """One that learnt from ink on paper knows ink on paper. A recipe's mean is good for advice only."""
    layers = resolve_layers(("dense classes",), RECIPE.shape, 2)
    model = build_model(layers, (mean,), (1,))
    x = model.init(1)
    bare = tmp_path / "shapes.safetensors"
    bare.write_bytes(pack(layers, ("bar", "ring"), (mean,), (1,), x))
    page = drawn(tmp_path / "page.png", 0, 255)
    loss = model.evaluate(x, read_image(page, RECIPE.shape)[np.newaxis], np.zeros(1, np.uint8)).loss
    seen = result("predict", bare, page)
    assert not seen["inverted"] and seen["probabilities"]["bar"] == pytest.approx(np.exp(-loss))
    assert ("try --invert" in gossip("predict", bare, page).output) == advice


def test_the_surest_mistakes_are_shown(run: RunFolder, tmp_path: Path) -> None:
    """Ten in the terminal, a hundred for programs, a picture of some, and a list of all."""
    told = result("eval", run.path, "--mistakes", tmp_path / "wrong.csv")
    shares = [mistake["probability"] for mistake in told["mistakes"]]
    assert len(shares) == 100 and shares == sorted(shares, reverse=True)
    first = told["mistakes"][0]
    images = load_dataset(RECIPE, parts=("test",)).test_images
    answer, probabilities = open_model(run.path).predict(images[first["sample"]])
    assert answer == [first["answer"]] != [first["class"]] and first["name"] == "", "glyphs have no names"
    assert probabilities.max() == pytest.approx(shares[0], abs=1e-5)
    head, *rows = (tmp_path / "wrong.csv").read_text().splitlines()
    assert head == "sample,name,class,taken for,probability"
    assert len(rows) == told["samples"] - sum(row[place] for place, row in enumerate(told["confusion"]))
    ran = gossip("eval", run.path, "--mistakes", tmp_path / "wrong.png")
    assert f"sample {first['sample']}" in ran.output and ran.output.splitlines()[-1].startswith("accuracy")
    with Image.open(tmp_path / "wrong.png") as picture:
        assert picture.width > 600
    for name in ("wrong.txt", "wrong"):
        assert "expected a name that ends in .png or .csv" in str(
            gossip("eval", run.path, "--mistakes", name).exception
        )


def test_a_model_of_a_table_is_evaluated_on_another_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not on the held-out rows of its own, whose accuracy would be taken for that of the file."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    (tmp_path / "t.data").write_text("".join(f"{n * 7 % 50}, {n % 3}.5, {'<>'[n % 2]}5K\n" for n in range(50)))
    (tmp_path / "t.test").write_text("|a comment\n" + "3, 1.5, >5K.\n" * 7 + "9, 0.5, <5K.\n" * 5 + "9, 0.5, 5K.\n")
    experiment = experiment_for(tmp_path / "t.data")
    run = RunFolder.create(experiment, tmp_path / "run")
    model = build_model(experiment.layers, experiment.recipe.mean, experiment.recipe.std)
    run.save_model(model, model.init(4), experiment)
    judged = result("eval", run.path, "--data-dir", tmp_path / "t.test")
    assert judged["classes"] == ["<5K", ">5K"] and [*map(sum, judged["confusion"])] == [5, 7]
    assert "does not know, left out: 1 (5K.)" in gossip("eval", run.path, "--data-dir", tmp_path / "t.test").output


def test_a_swarms_model_says_what_it_leaves_out_of_a_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    for name, classes in (("own.csv", ("well", "sick")), ("new.csv", ("well", "ill"))):
        rows = "".join(f"{n * 7 % 50},{n}.5,{classes[n % 2]}\n" for n in range(60))
        (tmp_path / name).write_text("age,dose,label\n" + rows)
    experiment = begin_with(Own(data=tmp_path / "own.csv"))
    run = RunFolder.create(experiment, tmp_path / "run")
    model = build_model(experiment.layers, experiment.recipe.mean, experiment.recipe.std)
    run.save_model(model, model.init(4), experiment)
    said = gossip("eval", run.path, "--data-dir", tmp_path / "new.csv").output
    assert "only the part that a member holds out counts" in said and "left out: 30 (ill)" in said
