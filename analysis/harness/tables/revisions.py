"""Says which methods of the tables are rivals, and which revision of each is the current one.

A rival's rows do not go stale with gossip's version, but with the rival's revision. Raise its number whenever its
figures may change: with its code, its task, or the trainer and optimizer that it shares with gossip.
"""

import re
from collections.abc import Mapping
from typing import Any

from harness.race.environments import REQUIREMENTS

# By the argument `method` of a cell, without a period such as "-H16". Any other cell measures gossip.
REVISIONS = {
    # race. The pinned releases of Flower and hivemind are part of their revisions.
    "flower": 1,
    "hivemind": 1,
    "local-sgd": 3,
    "power-sgd": 1,
    # bytes and conditions
    "allreduce": 1,
    "choco-sign": 1,
    "diloco4": 1,
    "local-sgd4": 1,
    "none": 1,
    # The tables of recipes, their time, non-IID data and the language model
    "adascale": 1,
    "all-reduce": 1,
    "alone": 1,
    "diloco": 1,
    "fedavg": 1,
    "local": 1,
    "pooled": 1,
    "scaffold": 1,
    "sparse": 1,
}


def rival_revision(case: Mapping[str, Any]) -> str:
    """Return the current revision of a cell's rival, such as "1" or "1, flwr==1.42.0", or "" if it measures gossip."""
    method = re.sub(r"-H\d+$", "", case.get("method", ""))
    if method not in REVISIONS:
        return ""
    return f"{REVISIONS[method]}, {REQUIREMENTS[method]}" if method in REQUIREMENTS else str(REVISIONS[method])
