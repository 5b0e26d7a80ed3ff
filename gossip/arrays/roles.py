"""Tells what each leaf of a user's tree is: a weight, a part of an optimizer's state, or something that stays local.

Libraries are recognised by the modules of their classes, so none of them is imported.
"""

import re
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from itertools import pairwise
from typing import Any

import numpy as np

from gossip.arrays.trees import Ancestor, is_exchanged, is_from, is_jax_array

# Fields beside `params` that hold a hand-written optimizer's state.
OPTIMIZER_FIELDS = {"optimizer", "opt", "mu", "nu", "m", "v", "exp_avg", "exp_avg_sq", "trace", "momentum", "velocity"}
MODEL_FIELDS = ("params", "model")  # the endings of a train state's fields that hold weights
# Containers whose values say nothing about the model: loss scaling, metrics and caches.
PRIVATE_MODULES = ("flax.training.dynamic_scale", "flax.nnx.training.metrics", "clu.metrics", "jmp")
PRIVATE_CLASSES = {"Cache", "Intermediate", "Perturbation", "RngState", "Dropout"}
# Names of local leaves that may differ between members.
PRIVATE_NAME = re.compile(
    r"(^|[/_])(rng|prng|key|seed|count(er)?|step|epoch|cache|metric|loss|acc(uracy)?|best|lr|rate)(e?s)?($|[/_])"
)


class Role(Enum):
    EXCHANGED = auto()
    OPTIMIZER = auto()  # stays local, except for its moments
    COMPARED = auto()  # stays local, and should be equal on all members
    PRIVATE = auto()  # stays local, and may differ


def role_of(name: str, leaf: Any, ancestors: Sequence[Ancestor]) -> Role:
    """Return the role of a leaf of the parameters. Raises SpecError for a leaf that gossip cannot handle."""
    is_float = is_exchanged(name, leaf)
    if is_weight_copy(ancestors):
        return Role.EXCHANGED
    if any(map(_holds_optimizer, ancestors)) or _is_packed_moment(ancestors):
        return Role.OPTIMIZER
    if any(is_from(parent.node, PRIVATE_MODULES) for parent in ancestors):
        return Role.PRIVATE
    if is_float and not _is_setting(leaf, ancestors) and not _has_private_class(ancestors[-1:], "flax"):
        return Role.EXCHANGED
    is_private = PRIVATE_NAME.search(name) or _has_private_class(ancestors, ("flax", "equinox"))
    return Role.COMPARED if not is_private and (is_float or _is_table(leaf)) else Role.PRIVATE


def is_weight_copy(ancestors: Sequence[Ancestor]) -> bool:
    """Return whether a leaf is a schedule-free optimizer's second set of weights, from which it computes the first."""
    return any(type(parent.node).__name__ == "ScheduleFreeState" and parent.key == "z" for parent in ancestors)


def _holds_optimizer(parent: Ancestor) -> bool:
    if is_from(parent.node, "optax"):
        return type(parent.node).__name__ != "LookaheadParams"
    is_beside_params = parent.key in OPTIMIZER_FIELDS and "params" in parent.keys
    return is_beside_params or parent.key.endswith(("opt_state", "optimizer_state"))


def _is_packed_moment(ancestors: Sequence[Ancestor]) -> bool:
    """The optimizers of `jax.example_libraries` keep a list for each weight: the weight itself, then its moments."""
    return any(is_from(parent.node, "jax.example_libraries") for parent in ancestors) and ancestors[-1].key != "0"


def _has_private_class(ancestors: Sequence[Ancestor], modules: str | tuple[str, ...]) -> bool:
    classes = (cls for parent in ancestors for cls in type(parent.node).__mro__)
    return any(cls.__name__ in PRIVATE_CLASSES and cls.__module__.startswith(modules) for cls in classes)


def _is_setting(leaf: Any, ancestors: Sequence[Ancestor]) -> bool:
    """Return whether floats are not trained: a Python float in an Equinox module, or a train state's bookkeeping."""
    if isinstance(leaf, float) and any(is_from(parent.node, "equinox") for parent in ancestors):
        return True
    for parent in ancestors:
        is_train_state = "opt_state" in parent.keys and any(key.endswith(MODEL_FIELDS) for key in parent.keys)
        is_beside_model = is_train_state and not parent.key.endswith(MODEL_FIELDS)
        if is_beside_model and ("metric" in parent.key or (parent is ancestors[-1] and not np.shape(leaf))):
            return True
    return False


def _is_table(leaf: Any) -> bool:
    """Return whether a leaf is a text, or an array of integers or booleans that is neither a counter nor a key."""
    if not (isinstance(leaf, np.ndarray) or is_jax_array(leaf)):
        return isinstance(leaf, str)
    is_key = str(leaf.dtype).startswith("key") or (leaf.dtype == np.uint32 and leaf.shape[-1:] in ((2,), (4,)))
    return leaf.size > 1 and not is_key


def equinox_statistics(ancestry: Sequence[Sequence[Ancestor]]) -> Iterator[int]:
    """Yield the numbers of the running means in Equinox's `State`, each followed by that of its variance."""
    for number, (mean, variance) in enumerate(pairwise(ancestry)):
        if _state_marker(mean[:-1]).endswith("state_index") and variance and mean[-1].node is variance[-1].node:
            yield from (number, number + 1)


def is_batch_counter(ancestors: Sequence[Ancestor]) -> bool:
    """Return whether a leaf is the count by which Equinox's BatchNorm corrects the bias of its running statistics."""
    return _state_marker(ancestors).endswith("batch_counter")


def _state_marker(ancestors: Sequence[Ancestor]) -> str:
    """Return the key under which Equinox's `State` holds a value, if that is the last ancestor."""
    if not (ancestors and is_from(state := ancestors[-1].node, "equinox") and type(state).__name__ == "State"):
        return ""
    return str(list(getattr(state, "_state", ()))[int(ancestors[-1].key)])
