"""Tests for the experiment settings model.backbone and model.backbone_sha256."""

import json
from pathlib import Path
from typing import Any

import pytest

from gossip.builtin import spec
from gossip.data.recipes import Recipe
from gossip.errors import SpecError


def feature_experiment(folder: Path, changes: dict[str, Any] | None = None, sha256: str = "a" * 64) -> spec.Experiment:
    """Return an experiment on the features of a backbone that this version of gossip does not know."""
    recipe = Recipe(
        name="photos",
        format="float-own",
        shape=(1, 1280, 1),  # wider than an image may be
        classes=("cat", "dog"),
        mean=(0,),
        std=(0.1,),
        train_samples=1,
        test_samples=1,
        backbone="future-net",
        backbone_sha256=sha256,
    )
    (folder / "recipe.toml").write_text(spec.recipe_to_toml(recipe))
    table = {"data": {"recipe": "recipe.toml", "shards": 1}, "model": {"layers": ["dense classes"]}}
    return spec.from_table(table, changes, beside=folder)


def test_the_recipe_fills_in_the_backbone_and_its_checksum_is_hashed(tmp_path: Path) -> None:
    experiment = feature_experiment(tmp_path)
    shared = json.loads(experiment.canonical())["model"]
    assert (shared["backbone"], shared["backbone_sha256"]) == ("future-net", "a" * 64)
    assert spec.from_canonical(experiment.canonical()).hash == experiment.hash
    assert spec.parse(experiment.to_toml(), tmp_path / "spec.toml").hash == experiment.hash
    assert feature_experiment(tmp_path, {"model.backbone": "future-net"}).hash == experiment.hash
    assert feature_experiment(tmp_path, sha256="b" * 64).hash != experiment.hash


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model.backbone": "mobilenetv3-large"}, "future-net computed.*train PHOTOS --backbone mobilenetv3-large"),
        ({"model.backbone": "none"}, "gossip train PHOTOS --backbone none"),
        ({"model.backbone_sha256": "b" * 64}, "other weights of future-net.*remove model.backbone_sha256"),
        ({"train.augment": ["crop 4"]}, "cannot be augmented; remove train.augment"),
        ({"model.layers": [], "model.torch": ["weight 2x24"]}, "belongs to a program's run"),
    ],
)
def test_settings_incompatible_with_features_are_rejected(
    tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    with pytest.raises(SpecError, match=message):
        feature_experiment(tmp_path, changes)


def test_an_experiment_without_a_backbone_does_not_mention_one() -> None:
    """Older versions reject unknown keys in both the saved TOML and the JSON that is sent to peers."""
    default, without_backbone = spec.load("mnist-mlp"), spec.load("mnist-mlp", {"model.backbone": "none"})
    assert default == without_backbone
    assert "backbone" not in without_backbone.to_toml() + without_backbone.canonical().decode()
