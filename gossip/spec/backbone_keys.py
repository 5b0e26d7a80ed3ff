"""Checks the keys backbone and backbone_sha256 of [model] against an experiment's recipe, and fills them in.

Where the recipe describes features, it decides both. The catalog is not consulted then, so a node can train on the
features of a backbone that its version does not have.
"""

from __future__ import annotations

import msgspec

from gossip.backbones.catalog import NONE
from gossip.data.recipes import Recipe
from gossip.errors import SpecError
from gossip.spec.sections import ModelSpec, TrainSpec


def with_backbone_of(recipe: Recipe, model: ModelSpec, train: TrainSpec) -> ModelSpec:
    """The section with the backbone's name and checksum; both are "" for none. Raises SpecError naming the key."""
    name, sha256 = _of_features(recipe, model) if recipe.backbone else _for_pixels(model)
    if name and model.torch:
        raise SpecError(
            f"model.backbone = {name!r}: expected layers after it, not a PyTorch model; make the pretrained network a "
            "part of your module"
        )
    if name and train.augment:
        raise SpecError(
            f"train.augment = {list(train.augment)}: the backbone {name} computes the features of each photo once, so "
            "photos cannot be augmented; remove train.augment"
        )
    return msgspec.structs.replace(model, backbone=name, backbone_sha256=sha256)


def _of_features(recipe: Recipe, model: ModelSpec) -> tuple[str, str]:
    name, sha256 = recipe.backbone or "", recipe.backbone_sha256 or ""
    if model.backbone.lower() not in ("", name.lower()):
        raise SpecError(
            f"model.backbone = {model.backbone!r}: data.recipe has the features that {name} computed, not the photos; "
            f"start from the photos again: gossip train DATA --backbone {model.backbone}"
        )
    if model.backbone_sha256 not in ("", sha256):
        raise SpecError(
            f"model.backbone_sha256 = {model.backbone_sha256!r}: the features in data.recipe come from other weights "
            f"of {name} ({sha256[:12]}); remove model.backbone_sha256"
        )
    return name, sha256


def _for_pixels(model: ModelSpec) -> tuple[str, str]:
    if model.backbone.lower() not in ("", NONE):
        raise SpecError(f"model.backbone = {model.backbone!r}: expected a data.recipe with its features")
    return "", ""
