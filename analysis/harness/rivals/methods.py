"""Looks up the baseline training methods by name.

"-H8" in a name means that nodes communicate every 8 local steps, "-m" that momentum is averaged too, and a "4" as in
"diloco4" that updates are quantised to 4 bits.
"""

import re
from collections.abc import Callable
from functools import partial

from gossip.errors import SpecError
from harness.rivals.choco import choco
from harness.rivals.noloco import noloco
from harness.rivals.packing import FP32, INT4_LZ4, INT8, SIGNS, TOP_K
from harness.rivals.pairs import pairwise_averaging
from harness.rivals.ring import allreduce, local_sgd
from harness.rivals.rounds import OUTER_SETTINGS
from harness.rivals.swarm import Method, Node, NodeCoroutine


def train_alone(node: Node) -> NodeCoroutine:
    """Train on the node's own shard without any communication."""
    while not node.learner.is_done:
        yield node.step_s
        node.learner.step()


METHODS: dict[str, Method] = {"none": train_alone, "allreduce": allreduce}
PERIODIC: dict[str, Callable[[Node, int], NodeCoroutine]] = {
    "local-sgd-H*": local_sgd,
    "local-sgd4-H*": partial(local_sgd, packing=INT4_LZ4),
    "diloco4-H*": partial(local_sgd, packing=INT4_LZ4, outer=OUTER_SETTINGS["diloco"]),
    "fp32-pairs-H*": partial(pairwise_averaging, packing=FP32),
    "fp32-pairs-H*-m": partial(pairwise_averaging, packing=FP32, with_momentum=True),
    "int8-pairs-H*": partial(pairwise_averaging, packing=INT8),
    # The consensus rates are tuned for mnist-mlp.toml with 8 nodes and 400 steps.
    "choco-sign-H*": partial(choco, packing=SIGNS, consensus_rate=1.0),
    "choco-topk-H*": partial(choco, packing=TOP_K, consensus_rate=0.06),
    "noloco-H*": noloco,
}
PERIOD = re.compile(r"(?<=-H)[1-9]\d*")


def find_method(name: str) -> Method:
    """Return the training method called `name`. Raises SpecError for an unknown name."""
    if name in METHODS:
        return METHODS[name]
    method = PERIODIC.get(PERIOD.sub("*", name))
    period = PERIOD.search(name)
    if method is None or period is None:
        valid_names = ", ".join((*METHODS, *PERIODIC))
        raise SpecError(f"method {name!r}: expected one of {valid_names}, with a number of steps for *")
    return lambda node: method(node, int(period[0]))
