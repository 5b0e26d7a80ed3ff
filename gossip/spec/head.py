"""What is suggested for features of photos: their scale, the layers after the backbone, and how these are trained."""

from __future__ import annotations

from typing import Any

from gossip.data.recipes import Recipe

# Mean and deviation by which the model normalises features. These have length 1, so no member's data set their scale.
NORMALISATION = (0.0,), (0.1,)
STEPS, BATCH = 8_000, 32


def suggested_head(recipe: Recipe, nodes: int) -> dict[str, dict[str, Any]]:
    """The sections of an experiment for a recipe with a backbone, but for [data]."""
    return {
        "model": {"backbone": recipe.backbone, "backbone_sha256": recipe.backbone_sha256, "layers": ["dense classes"]},
        "train": {"samples": nodes * STEPS * BATCH, "batch": BATCH, "learning_rate": 0.02, "scaling": "members"},
    }
