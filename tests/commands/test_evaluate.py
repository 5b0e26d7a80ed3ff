"""Tests `gossip eval` and `gossip predict` with a run's model and with a standalone model file.

"glyphs" is a synthetic data set of digits.
"""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner, Result
from PIL import Image

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.models.portable import pack
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.runs.trained_model import open_model
from gossip.builtin.spec import load, recipe_to_toml
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.builtin.spec.own_data import experiment_for
from gossip.commands.cli import cli
from gossip.data.images import read_image
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.node.folder import RunFolder

RECIPE = find_recipe("glyphs")
DIGIT = Path(__file__).parents[2] / "docs" / "digit.png"


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    """Create a run with an untrained model."""
    (tmp_path / "small.toml").write_text('[data]\nrecipe = "glyphs"\n[model]\nlayers = ["dense 10"]\n')
    experiment = load(tmp_path / "small.toml")
    run = create_folder(experiment, tmp_path / "run")
    model = build_model(experiment.layers, RECIPE.mean, RECIPE.std)
    save_model(run, model, model.init(4), experiment)
    return run


def gossip(*args: str | Path) -> Result:
    return CliRunner().invoke(cli, [str(arg) for arg in args])


def json_result(*args: str | Path) -> dict[str, Any]:
    invocation = gossip(*args, "--json")
    assert invocation.exit_code == 0, invocation
    return json.loads(invocation.output.splitlines()[-1])


def test_standalone_model_file_gives_same_results_as_its_run(run: RunFolder, tmp_path: Path) -> None:
    """The model file may be all that was copied to this machine."""
    model_file = run.model.rename(tmp_path / "elsewhere.safetensors")
    run.model.write_bytes(model_file.read_bytes())
    evaluation = json_result("eval", model_file)
    prediction = json_result("predict", model_file, DIGIT)
    assert evaluation["samples"] == RECIPE.test_samples and prediction["run"] == str(model_file)
    assert evaluation | {"run": ""} == json_result("eval", run.path) | {"run": ""}
    assert prediction | {"run": ""} == json_result("predict", run.path, DIGIT) | {"run": ""}
    assert sum(prediction["probabilities"].values()) == pytest.approx(1, abs=1e-5)


def test_model_without_a_recipe_needs_the_recipe_option(tmp_path: Path) -> None:
    layers = resolve_layers(("dense classes",), RECIPE.shape, 10)
    x = build_model(layers, RECIPE.mean, RECIPE.std).init(1)
    model_file = tmp_path / "bare.safetensors"
    model_file.write_bytes(pack(layers, RECIPE.classes, RECIPE.mean, RECIPE.std, x))
    assert "choose a data set with --recipe" in str(gossip("eval", model_file).exception)
    assert 0 <= json_result("eval", model_file, "--recipe", "glyphs")["accuracy"] < 0.5
    assert set(json_result("predict", model_file, DIGIT)["probabilities"]) == set(RECIPE.classes)


@pytest.mark.soak
def test_eval_matches_classes_by_name(run: RunFolder, tmp_path: Path) -> None:
    """Matching by index would give a wrong accuracy for reordered classes. Unknown classes are an error."""
    glyphs = recipe_to_toml(RECIPE)
    assert '["0", "1", ' in glyphs
    (tmp_path / "turned.toml").write_text(glyphs.replace('["0", "1", ', '["1", "0", '))
    original, reordered = (
        json_result("eval", run.path, "--recipe", name) for name in ("glyphs", tmp_path / "turned.toml")
    )
    assert reordered["classes"] == original["classes"]
    rows = [reordered["confusion"][index] for index in (1, 0, *range(2, 10))]  # this recipe labels the zeros "1"
    assert rows == original["confusion"]
    (tmp_path / "letters.toml").write_text(glyphs.replace('["0", "1", ', '["a", "b", '))
    error = str(gossip("eval", run.path, "--recipe", tmp_path / "letters.toml").exception)
    assert "the model knows the classes 0, 1, 2, 3, 4 ..., recipe glyphs has a, b, 2, 3, 4 ..." in error


def test_eval_rejects_data_set_with_different_image_shape(tmp_path: Path) -> None:
    layers = resolve_layers(("dense classes",), (8, 8, 1), 2)
    x = build_model(layers, (0.5,), (1,)).init(1)
    model_file = tmp_path / "bare.safetensors"
    model_file.write_bytes(pack(layers, ("a", "b"), (0.5,), (1,), x))
    error = str(gossip("eval", model_file, "--recipe", "glyphs").exception)
    assert "the model is for images of 8x8x1 in 2 classes, recipe glyphs has images of 28x28x1 in 10 classes" in error


def save_stroke(path: Path, ink: int, background: int) -> Path:
    """Save an image of a vertical stroke, and return its path."""
    pixels = np.full((28, 28), background, np.uint8)
    pixels[5:23, 12:15] = ink
    Image.fromarray(pixels).save(path)
    return path


def test_predict_inverts_dark_digit_for_a_digit_model(run: RunFolder, tmp_path: Path) -> None:
    """The glyphs data set is generated by gossip, so it is known to be light on dark."""
    light = save_stroke(tmp_path / "light.png", 255, 0)
    dark = save_stroke(tmp_path / "dark.png", 0, 255)
    assert "the picture was inverted" in gossip("predict", run.path, dark).output
    assert "inverted" not in gossip("predict", run.path, light).output
    prediction = json_result("predict", run.path, light)
    inverted = json_result("predict", run.path, dark)
    assert (prediction["inverted"], inverted["inverted"]) == (False, True)
    assert prediction["probabilities"] == inverted["probabilities"]
    not_inverted = json_result("predict", run.path, dark, "--no-invert")
    assert not not_inverted["inverted"] and not_inverted["probabilities"] != prediction["probabilities"]
    assert json_result("predict", run.path, light, "--invert")["probabilities"] == not_inverted["probabilities"]


@pytest.mark.parametrize(("mean", "advice"), [(0.9, False), (0.1, True)])
def test_predict_does_not_invert_for_other_models(tmp_path: Path, mean: float, advice: bool) -> None:
    """An unknown model may expect dark ink, so its training data's mean brightness only triggers a hint."""
    layers = resolve_layers(("dense classes",), RECIPE.shape, 2)
    model = build_model(layers, (mean,), (1,))
    x = model.init(1)
    model_file = tmp_path / "shapes.safetensors"
    model_file.write_bytes(pack(layers, ("bar", "ring"), (mean,), (1,), x))
    page = save_stroke(tmp_path / "page.png", 0, 255)
    loss = model.evaluate(x, read_image(page, RECIPE.shape)[np.newaxis], np.zeros(1, np.uint8)).loss
    prediction = json_result("predict", model_file, page)
    assert not prediction["inverted"] and prediction["probabilities"]["bar"] == pytest.approx(np.exp(-loss))
    assert ("try --invert" in gossip("predict", model_file, page).output) == advice


def test_eval_lists_the_most_confident_mistakes(run: RunFolder, tmp_path: Path) -> None:
    """The terminal shows 10 mistakes, the JSON 100, the PNG file a selection, and the CSV file all mistakes."""
    report = json_result("eval", run.path, "--mistakes", tmp_path / "wrong.csv")
    confidences = [mistake["probability"] for mistake in report["mistakes"]]
    assert len(confidences) == 100 and confidences == sorted(confidences, reverse=True)
    first = report["mistakes"][0]
    images = load_dataset(RECIPE, parts=("test",)).test_images
    answer, probabilities = open_model(run.path).predict(images[first["sample"]])
    assert answer == [first["answer"]] != [first["class"]] and first["name"] == "", "glyphs have no names"
    assert probabilities.max() == pytest.approx(confidences[0], abs=1e-5)
    head, *rows = (tmp_path / "wrong.csv").read_text().splitlines()
    assert head == "sample,name,class,taken for,probability"
    assert len(rows) == report["samples"] - sum(row[index] for index, row in enumerate(report["confusion"]))
    invocation = gossip("eval", run.path, "--mistakes", tmp_path / "wrong.png")
    assert f"sample {first['sample']}" in invocation.output and invocation.output.splitlines()[-1].startswith(
        "accuracy"
    )
    with Image.open(tmp_path / "wrong.png") as picture:
        assert picture.width > 600
    for name in ("wrong.txt", "wrong"):
        assert "expected a name that ends in .png or .csv" in str(
            gossip("eval", run.path, "--mistakes", name).exception
        )


def test_eval_uses_the_given_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Falling back to the model's own held-out rows would report a misleading accuracy."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    (tmp_path / "t.data").write_text("".join(f"{n * 7 % 50}, {n % 3}.5, {'<>'[n % 2]}5K\n" for n in range(50)))
    (tmp_path / "t.test").write_text("|a comment\n" + "3, 1.5, >5K.\n" * 7 + "9, 0.5, <5K.\n" * 5 + "9, 0.5, 5K.\n")
    experiment = experiment_for(tmp_path / "t.data")
    run = create_folder(experiment, tmp_path / "run")
    model = build_model(experiment.layers, experiment.recipe.mean, experiment.recipe.std)
    save_model(run, model, model.init(4), experiment)
    evaluation = json_result("eval", run.path, "--data-dir", tmp_path / "t.test")
    assert evaluation["classes"] == ["<5K", ">5K"] and [*map(sum, evaluation["confusion"])] == [5, 7]
    assert "does not know, left out: 1 (5K.)" in gossip("eval", run.path, "--data-dir", tmp_path / "t.test").output


def test_eval_of_swarm_model_reports_skipped_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    for name, classes in (("own.csv", ("well", "sick")), ("new.csv", ("well", "ill"))):
        rows = "".join(f"{n * 7 % 50},{n}.5,{classes[n % 2]}\n" for n in range(60))
        (tmp_path / name).write_text("age,dose,label\n" + rows)
    experiment = begin_with(Own(data=tmp_path / "own.csv"))
    run = create_folder(experiment, tmp_path / "run")
    model = build_model(experiment.layers, experiment.recipe.mean, experiment.recipe.std)
    save_model(run, model, model.init(4), experiment)
    output = gossip("eval", run.path, "--data-dir", tmp_path / "new.csv").output
    assert "all rows of new.csv are evaluated" in output and "left out: 30 (ill)" in output
