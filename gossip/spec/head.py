"""Default settings for a classification head on a frozen backbone: input scale, layers and hyperparameters.

The head is logistic regression. A few hundred steps fit it, even where members have different classes, if exchanges
keep up with them. So steps are paced, and exchanges are as frequent as a budget of bytes allows.
`python analysis/bench/pretrained.py` measures the result.
"""

from __future__ import annotations

import math
from typing import Any

from gossip.data.recipes import Recipe

# Mean and standard deviation for normalising features. Features have unit norm, so these do not depend on the data.
# This scale keeps the learning rate near that of other models, for which training/retention.py is tuned.
NORMALISATION = (0.0,), (0.1,)
STEPS, EPOCHS, BATCH = 600, 20, 64  # each node takes STEPS steps, or more if EPOCHS epochs need them
STEPS_PER_S = 50.0  # without a limit, a node would finish before it has connected to its peers
# A node's upload budget for STEPS steps, and the cost per parameter of one offer plus one answer.
BUDGET_BYTES, BYTES_PER_PARAMETER = 2.6e6, 0.8
# The upper limit wins over the budget: every 25 steps, ten members with MobileNetV3 and 102 classes lost 6 points.
EVERY_STEPS_MIN, EVERY_STEPS_MAX = 2, 8
# A class has 1 / classes of the gradient, so the rate grows with the classes and the decay falls. Higher rates let
# members with one class each drift apart. With less decay, few photos do not overcome the random initial weights.
RATE_PER_CLASS, RATE_MIN, RATE_MAX = 0.002, 0.01, 0.1
DECAY_TIMES_CLASSES, DECAY_TIMES_PHOTOS, DECAY_MAX = 0.4, 40.0, 0.05

# Members with their own photos train for a set time. Others have a minute to join, in which the head converges.
OWN_STEPS_PER_S = 20.0
OWN_TIMING = {"time": "4 min", "early_stop_after": "1 min", "warmup": 0.04}


def suggested_head(recipe: Recipe, nodes: int) -> dict[str, dict[str, Any]]:
    """Return the sections of an experiment for a recipe with a backbone, except [data]."""
    classes = len(recipe.classes)
    photos = recipe.train_samples
    exchanges = BUDGET_BYTES / (BYTES_PER_PARAMETER * classes * (math.prod(recipe.shape) + 1))
    train = {
        "samples": max(nodes * STEPS * BATCH, EPOCHS * photos),
        "batch": BATCH,
        "learning_rate": round(min(max(RATE_PER_CLASS * classes, RATE_MIN), RATE_MAX), 3),
        "weight_decay": float(f"{min(DECAY_MAX, DECAY_TIMES_CLASSES / classes, DECAY_TIMES_PHOTOS / photos):.2g}"),
        "warmup": 0.1,
    }
    every_steps = min(max(EVERY_STEPS_MIN, math.ceil(STEPS / exchanges)), EVERY_STEPS_MAX)
    return {
        "model": {"backbone": recipe.backbone, "backbone_sha256": recipe.backbone_sha256, "layers": ["dense classes"]},
        "train": train | ({"steps_per_s": STEPS_PER_S} if nodes > 1 else {}),
        "exchange": {"every_steps": every_steps, "blocks": 1.0},
    }


def timing_of_members(has_time: bool) -> dict[str, Any]:
    """Return the [train] timing for members with their own photos. `has_time` means that the user set a duration."""
    return {"steps_per_s": OWN_STEPS_PER_S} | ({} if has_time else OWN_TIMING)
