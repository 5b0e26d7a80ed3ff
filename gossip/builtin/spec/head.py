"""Default settings for a classification head on a frozen backbone: input scale, layers and hyperparameters.

The head is logistic regression. It converges in a few hundred steps, even if the nodes have different classes, provided
that the nodes average their models often enough. So the step rate is limited, and the nodes exchange as often as an
upload budget allows. `python analysis/bench/pretrained.py` measures the result.
"""

import math
from typing import Any

from gossip.data.recipes import Recipe

# Mean and standard deviation for normalising features. Features have unit norm, so these do not depend on the data.
# With this scale, a head needs about the same learning rate as other models. That matters because the thresholds in
# training/retention.py are tuned for such learning rates.
NORMALISATION = (0.0,), (0.1,)
STEPS = 600  # each node takes at least this many steps
EPOCHS = 20  # all nodes together make at least this many passes over the data
BATCH = 64
STEPS_PER_S = 50.0  # without a limit, a node would finish before it has connected to its peers
UPLOAD_BUDGET_BYTES = 2.6e6  # the bytes that a node may upload during STEPS steps
BYTES_PER_PARAMETER = 0.8  # the traffic of one exchange, both directions together
# Bounds on the number of steps between exchanges. The maximum applies even if it exceeds the upload budget, because
# rarer exchanges cost several points of accuracy when there are many nodes and classes.
EVERY_STEPS_MIN, EVERY_STEPS_MAX = 2, 8
# Each class receives 1 / classes of the gradient, so more classes need a higher learning rate and less weight decay.
# With higher learning rates than these, the models of nodes that have one class each drift apart.
LEARNING_RATE_PER_CLASS, LEARNING_RATE_MIN, LEARNING_RATE_MAX = 0.002, 0.01, 0.1
# The weight decay is min(DECAY_MAX, DECAY_TIMES_CLASSES / classes, DECAY_TIMES_PHOTOS / photos). Few photos need strong
# decay, because the head would otherwise stay dominated by its random initial weights.
DECAY_TIMES_CLASSES = 0.4
DECAY_TIMES_PHOTOS = 40.0
DECAY_MAX = 0.05

# If each node trains on its own local photos, the run is limited by time instead of by samples. Early stopping is off
# for the first minute, so that other nodes can join. The head converges within that minute.
LOCAL_DATA_STEPS_PER_S = 20.0
LOCAL_DATA_TIMING = {"time": "4 min", "early_stop_after": "1 min", "warmup": 0.04}


def suggested_head(recipe: Recipe, nodes: int) -> dict[str, dict[str, Any]]:
    """Return the [model], [train] and [exchange] settings for the data set of features that `recipe` describes."""
    classes = len(recipe.classes)
    photos = recipe.train_samples
    affordable_exchanges = UPLOAD_BUDGET_BYTES / (BYTES_PER_PARAMETER * classes * (math.prod(recipe.shape) + 1))
    train = {
        "samples": max(nodes * STEPS * BATCH, EPOCHS * photos),
        "batch": BATCH,
        "learning_rate": round(min(max(LEARNING_RATE_PER_CLASS * classes, LEARNING_RATE_MIN), LEARNING_RATE_MAX), 3),
        "weight_decay": float(f"{min(DECAY_MAX, DECAY_TIMES_CLASSES / classes, DECAY_TIMES_PHOTOS / photos):.2g}"),
        "warmup": 0.1,
    }
    every_steps = min(max(EVERY_STEPS_MIN, math.ceil(STEPS / affordable_exchanges)), EVERY_STEPS_MAX)
    return {
        "model": {"backbone": recipe.backbone, "backbone_sha256": recipe.backbone_sha256, "layers": ["dense classes"]},
        "train": train | ({"steps_per_s": STEPS_PER_S} if nodes > 1 else {}),
        "exchange": {"every_steps": every_steps, "blocks": 1.0},
    }


def timing_for_local_data(has_time_limit: bool) -> dict[str, Any]:
    """Return the [train] timing for nodes with their own photos. `has_time_limit` means a duration was set."""
    return {"steps_per_s": LOCAL_DATA_STEPS_PER_S} | ({} if has_time_limit else LOCAL_DATA_TIMING)
