"""Tests for experiments that apply a backbone to an image data set, and for the commands that accept them.

`Network.calls` counts the images that the tests' tiny backbone has processed.
"""

import json
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner
from tiny_backbone import TINY, Network, install, write_photos

import gossip
from gossip.builtin import spec
from gossip.builtin.backbones.extractor import Extractor
from gossip.builtin.spec.features import with_features
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.builtin.spec.own_data import plan_preparation
from gossip.commands.cli import cli
from gossip.data.store import load_dataset
from gossip.deploy.doctor import _check_backbone, _check_data, memory_needed
from gossip.errors import SpecError

SPEC = """# mine
[data]
recipe = "pixels/recipe.toml"
shards = 2
[model]
backbone = "tiny"
[train]
samples = 2000
[node]
data_dir = "pixels"
"""
SPEC_FILE = Path("colours.toml")


@pytest.fixture(autouse=True)
def pixels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create the test files in the working folder.

    photos/ holds 30 images. pixels/ holds the same images as a prepared data set, with 24 for training and 6 held out.
    SPEC_FILE is an experiment on that data set.
    """
    install(monkeypatch, tmp_path)
    monkeypatch.chdir(tmp_path)
    plan_preparation(write_photos(Path("photos")), folder=tmp_path / "pixels").run()
    SPEC_FILE.write_text(SPEC)


def run(*args: str) -> Any:
    result = CliRunner().invoke(cli, [*args, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout.splitlines()[-1])


def test_features_keep_the_split_and_are_computed_once() -> None:
    image_experiment = spec.load(SPEC_FILE)
    messages = []
    assert image_experiment.lacks_features and Network.calls == 0
    feature_experiment = with_features(image_experiment, messages.append)
    assert "30 photos" in messages[0] and Network.calls == 30
    assert with_features(spec.load(SPEC_FILE)) == feature_experiment and Network.calls == 30
    assert spec.from_canonical(feature_experiment.canonical()).hash == feature_experiment.hash

    images, features = (
        load_dataset(image_experiment.recipe, "pixels"),
        load_dataset(feature_experiment.recipe, feature_experiment.node.data_dir),
    )
    assert feature_experiment.recipe.classes == image_experiment.recipe.classes and sorted(
        features.test_names
    ) == sorted(images.test_names)
    for name, row, label in zip(features.test_names, features.test_images, features.test_labels, strict=True):
        number = images.test_names.index(name)
        assert label == images.test_labels[number]
        np.testing.assert_array_equal(row, Extractor(TINY).features(images.test_images[number]))


def test_features_are_computed_only_for_the_subsample() -> None:
    feature_experiment = with_features(spec.load(SPEC_FILE, {"data.sample": 3}))
    # Three training images and three held-out images are processed.
    assert Network.calls == 3 + 3 and feature_experiment.sample.is_all
    assert Counter(load_dataset(feature_experiment.recipe).train_labels.tolist()) == {0: 1, 1: 1, 2: 1}


def test_weights_folder_is_relative_to_the_experiment_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    by_name = spec.load(SPEC_FILE)
    shutil.move("tiny", "weights")
    SPEC_FILE.write_text(SPEC.replace('"tiny"', '"weights"'))
    monkeypatch.chdir("photos")
    assert spec.load(tmp_path / SPEC_FILE).model == by_name.model


def test_backbone_replaces_a_built_in_model_with_the_suggested_head() -> None:
    built_in = spec.load("cifar10", {"model.backbone": "tiny", "train.batch": 7})
    assert [layer.input for layer in built_in.layers][:1] == [(1, TINY.features, 1)]
    assert (built_in.train.augment, built_in.train.batch) == ((), 7) and "suggested layers" in built_in.note
    SPEC_FILE.write_text(SPEC.replace('backbone = "tiny"', 'layers = ["dense 5", "relu", "dense classes"]'))
    custom = spec.load(SPEC_FILE, {"model.backbone": "tiny"})
    assert len(custom.layers) == 3 and not custom.note


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model.preset": "lenet"}, "reads an image, but the backbone tiny gives a row of features"),
        ({"model.backbone": "tinny"}, "model.backbone = 'tinny': no such backbone or folder; did you mean tiny"),
        ({"model.backbone_sha256": "b" * 64}, "the weights of tiny have the checksum"),
        ({"data.recipe": "table/recipe.toml"}, "a backbone reads photos, but rows is a table"),
    ],
)
def test_settings_incompatible_with_a_backbone_are_rejected(changes: dict[str, Any], message: str) -> None:
    Path("rows.csv").write_text("a,b,kind\n" + "".join(f"{n},{n * n % 7},{'xy'[n % 2]}\n" for n in range(20)))
    plan_preparation(Path("rows.csv"), folder=Path("table")).run()
    with pytest.raises(SpecError, match=message):
        spec.load(SPEC_FILE, changes)


def test_a_peer_cannot_make_a_node_compute_features() -> None:
    with pytest.raises(SpecError, match="expected a recipe of its features"):
        spec.from_canonical(spec.load(SPEC_FILE).canonical())


@pytest.mark.slow
def test_plan_and_doctor_commands_do_not_compute_features() -> None:
    before = run("plan", str(SPEC_FILE), "--seconds", "0.1")
    assert before["features"]["photos"] == 30 and Network.calls == 0
    assert (
        memory_needed(spec.load(SPEC_FILE)) > memory_needed(None)
        and _check_backbone(spec.load(SPEC_FILE)).verdict == "ok"
    )
    with_features(spec.load(SPEC_FILE))
    after = run("plan", str(SPEC_FILE), "--seconds", "0.1")
    assert "features" not in after
    assert (after["parameters"], after["memory"]["data"]) == (before["parameters"], before["memory"]["data"])


@pytest.mark.slow
def test_plan_and_doctor_accept_an_experiment_with_per_node_photos() -> None:
    """`gossip deploy measure` runs this plan on each host."""
    swarm = begin_with(Own(data=Path("photos")), (), "")
    Path("recipe.toml").write_text(spec.recipe_to_toml(swarm.recipe))
    SPEC_FILE.write_text(swarm.to_toml("recipe.toml"))
    write_photos(Path("mine"), ("blue",), seed=1)
    assert run("plan", str(SPEC_FILE), "--data-dir", "mine", "--seconds", "0.1")["parameters"] == 3 * (
        TINY.features + 1
    )
    assert "brings its own" in str(_check_data(spec.from_canonical(swarm.canonical())))


@pytest.mark.posix("gossip deploy")
def test_a_job_script_names_the_folder_of_the_features() -> None:
    script = CliRunner().invoke(cli, ["deploy", "script", "pbs", str(SPEC_FILE)]).stdout
    assert f'"data_dir": "{Path(with_features(spec.load(SPEC_FILE)).data.recipe).parent}"' in script
    assert "gossip plan photos writes" in CliRunner().invoke(cli, ["deploy", "script", "pbs", "photos"]).output


@pytest.mark.slow
def test_simulate_and_lr_find_train_on_features() -> None:
    """The backbone may come from the experiment file, from the default for photos, or from --backbone."""
    assert gossip.simulate(SPEC_FILE, nodes=2, step_s=0.02, time_s=5).accuracy == 1
    assert run("lr-find", str(SPEC_FILE))["samples"] == 24
    for data in (["photos"], ["pixels", "--backbone", "tiny"]):
        assert run("simulate", *data, "--nodes", "2", "--step", "20ms", "--time", "5s")["accuracy_mean"] == 1
        assert spec.load(f"{data[0]}.toml").model.backbone == "tiny"


@pytest.mark.slow
def test_sweep_extracts_only_its_subsample_and_best_experiment_keeps_the_backbone() -> None:
    SPEC_FILE.write_text(SPEC.replace('backbone = "tiny"', 'layers = ["conv 4 3x3", "relu", "dense classes"]'))
    args = "--backbone tiny --grid train.learning_rate=0.01,0.03 --sample 50% --samples 1000 --jobs 1"
    sweep = run("sweep", str(SPEC_FILE), *args.split())
    # Half of the 24 training images and all 6 held-out images are processed. "is_whole" means that the sweep finished.
    assert sweep["is_whole"] and sweep["rows"][0]["accuracy"] == 1 and Network.calls == 12 + 6
    assert CliRunner().invoke(cli, ["sweep", "promote", sweep["folder"], "best.toml"]).exit_code == 0
    best = spec.load("best.toml")
    assert best.lacks_features and best.sample.is_all
