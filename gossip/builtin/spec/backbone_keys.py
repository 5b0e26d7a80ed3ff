"""Validates and fills in the experiment settings model.backbone and model.backbone_sha256.

If the recipe describes precomputed features, both settings are taken from the recipe. A node can therefore train on the
features of a backbone that its version of gossip does not know. If the recipe describes images, the backbone is looked
up in the built-in catalog, and `features.py` computes the features before the run.
"""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from gossip.builtin.backbones.catalog import NONE, Backbone, find_backbone
from gossip.builtin.models.presets import PRESETS
from gossip.builtin.spec.head import NORMALISATION, suggested_head
from gossip.builtin.spec.sections import ModelSpec, TrainSpec
from gossip.data.recipes import Recipe
from gossip.errors import GossipError, SpecError

IMAGE_LAYERS = ("conv", "maxpool", "avgpool")
# The stopping criteria in [train]. They do not depend on the model, so they are kept when the model is replaced.
STOPPING_KEYS = ("time", "target_accuracy", "plateau", "early_stop_after")


def with_backbone_settings(recipe: Recipe, model: ModelSpec, train: TrainSpec, base_dir: Path | None) -> ModelSpec:
    """Return the [model] section with the backbone's name and checksum filled in, or with "" if there is no backbone.

    Args:
        recipe: The description of the data set.
        model: The experiment's [model] section.
        train: The experiment's [train] section.
        base_dir: The folder against which a relative path to weights is resolved. None if a peer sent the experiment.

    Raises:
        SpecError: If a setting is incompatible with the backbone. The message names the setting.
    """
    name, sha256 = (
        _backbone_for_features(recipe, model, base_dir)
        if recipe.backbone
        else _backbone_for_pixels(recipe, model, base_dir)
    )
    if name and (layer := image_layer_of(model)):
        key = f"model.preset = {model.preset!r}" if model.preset else f"model.layers = {list(model.layers)}"
        raise SpecError(
            f'{key}: "{layer}" reads an image, but the backbone {name} gives a row of features; expected dense layers, '
            'such as layers = ["dense classes"]'
        )
    if name and train.augment:
        raise SpecError(
            f"train.augment = {list(train.augment)}: the backbone {name} computes the features of each photo once, so "
            "photos cannot be augmented; remove train.augment"
        )
    return msgspec.structs.replace(model, backbone=name, backbone_sha256=sha256)


def image_layer_of(model: ModelSpec) -> str:
    """Return the model's first layer that needs an image as input, or "" if there is no such layer."""
    texts: Sequence[str] = PRESETS.get(model.preset, model.layers)
    return next((text for text in texts if text.strip().startswith(IMAGE_LAYERS)), "")


def recipe_of_features(image_recipe: Recipe, backbone: Backbone, train_samples: int) -> Recipe:
    """Predict the recipe of a data set's features, except for its name and manifest.

    If `train_samples` is less than the full training set, the held-out images are subsampled by the same fraction, but
    to no fewer than min(1000, train_samples). Without subsampling, computing the held-out features would take most of
    the time.
    """
    scaled_test_samples = round(image_recipe.test_samples * train_samples / image_recipe.train_samples)
    held_out = min(
        image_recipe.test_samples, max(scaled_test_samples, min(1000, train_samples), len(image_recipe.classes))
    )
    return Recipe(
        name=image_recipe.name,
        format="float-own",  # float32 features, in a recipe that lists no files
        shape=(1, backbone.features, 1),
        classes=image_recipe.classes,
        mean=NORMALISATION[0],
        std=NORMALISATION[1],
        train_samples=train_samples,
        test_samples=held_out,
        backbone=backbone.name,
        backbone_sha256=backbone.sha256,
    )


def with_head(table: dict[str, Any], features: Recipe, shards: int) -> dict[str, Any]:
    """Replace an experiment's model and training settings with those suggested for a linear head."""
    head = suggested_head(features, shards)
    # A run can resume only if its experiment's hash is unchanged, so this setting keeps its value from version 0.4.0.
    head["exchange"]["momentum"] = "off"
    head["train"] |= {key: value for key, value in table.get("train", {}).items() if key in STOPPING_KEYS}
    return table | {section: values for section, values in head.items() if section != "data"}


def _backbone_for_features(recipe: Recipe, model: ModelSpec, base_dir: Path | None) -> tuple[str, str]:
    name, sha256 = recipe.backbone or "", recipe.backbone_sha256 or ""
    if model.backbone not in ("", name) and not _is_alias_of_backbone(model.backbone, name, base_dir):
        raise SpecError(
            f"the backbone cannot be changed to {model.backbone!r} here, because data.recipe has the features that "
            f"{name} computed, not the photos; give the folder of photos instead: gossip train PHOTOS "
            f"--backbone {model.backbone}"
        )
    if model.backbone_sha256 not in ("", sha256):
        raise SpecError(
            f"model.backbone_sha256 = {model.backbone_sha256!r}: the features in data.recipe come from other weights "
            f"of {name} ({sha256[:12]}); remove model.backbone_sha256"
        )
    return name, sha256


def _is_alias_of_backbone(text: str, name: str, base_dir: Path | None) -> bool:
    """Return whether a user's text is another way to name this backbone, such as a folder with its weights."""
    with contextlib.suppress(GossipError):
        return base_dir is not None and _lookup_backbone(text, base_dir).name == name
    return False


def _backbone_for_pixels(recipe: Recipe, model: ModelSpec, base_dir: Path | None) -> tuple[str, str]:
    if model.backbone.lower() in ("", NONE):
        return "", ""
    key = f"model.backbone = {model.backbone!r}"
    if base_dir is None:
        raise SpecError(f"{key}: expected a recipe of its features")
    if recipe.dtype != "uint8" or recipe.columns or recipe.shape[0] == 1:
        raise SpecError(f"{key}: a backbone reads photos, but {recipe.name} is a table; remove model.backbone")
    if recipe.shape[2] not in (1, 3):
        raise SpecError(f"{key}: {recipe.name} has {recipe.shape[2]} channels; expected grey or colour images")
    if recipe.is_own:
        raise SpecError(
            f"{key}: the members of this swarm train on pixels; to use a backbone, start a new swarm: gossip node DATA "
            f"--backbone {model.backbone}"
        )
    try:
        backbone = _lookup_backbone(model.backbone, base_dir)
    except SpecError as error:
        raise SpecError(f"{key}: {error}") from error
    if model.backbone_sha256 not in ("", backbone.sha256):
        raise SpecError(
            f"model.backbone_sha256 = {model.backbone_sha256!r}: the weights of {backbone.name} have the checksum "
            f"{backbone.sha256[:12]}; remove model.backbone_sha256"
        )
    return backbone.name, backbone.sha256


def _lookup_backbone(text: str, base_dir: Path) -> Backbone:
    """Find a backbone by name, or by a folder relative to `base_dir` or the working folder. Raises GossipError."""
    with contextlib.suppress(SpecError):
        return find_backbone(text)
    from gossip.builtin.backbones import weights  # imports numpy

    backbone = weights.resolve_backbone(str(base_dir / text) if os.path.exists(base_dir / text) else text)  # noqa: PTH110 - never raises
    if backbone is None:
        raise SpecError("expected a backbone")
    return backbone
