"""Tells the guards (loop/checks/guards.py) and the fingerprint what can be seen of a loop over arrays."""

import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import numpy as np

from gossip.arrays.jax_parts import sample_on_device
from gossip.arrays.leaves import Leaves
from gossip.arrays.roles import Role
from gossip.arrays.training import Training
from gossip.arrays.trees import is_from, is_jax_array
from gossip.codec.interface import Vector
from gossip.loop.checks.guards import SAMPLE_SIZE, Probes
from gossip.loop.checks.local_state import LocalState
from gossip.loop.model.same_settings import to_json
from gossip.swarm.protocol.members.scales import Scales

FETCHED_VALUES_MAX = 1 << 16  # a smaller array is fetched whole, which is faster than compiling a function to sample it
RATE_NAMES = ("learning_rate", "lr")
# The attributes of a layer that change what its weights compute, but not their shapes.
SETTING_NAME = re.compile(
    r"(.*_)?(activation|act|act_fn|activation_fn|nonlinearity)|fn|strides?|padding(_mode)?|(kernel_|input_)?dilation"
    r"|(num|n)_(kv_)?heads|(num_)?groups|eps(ilon)?|kernel_size"
)
WATCHED_UPDATES = 64  # the first updates, of which each is followed; later, one every few seconds is
LOST_UPDATES_MAX = 5  # in a row
LOCAL_STATE_WARNING = (
    "another member has other values in {names}. gossip does not exchange these leaves, so the averaged parameters may "
    "not work with this member's values. Give all members the same values, with one seed or one file; a number that "
    "is trained must be a floating-point array among the model's parameters"
)


def probes(current: Callable[[], Training]) -> Probes:
    """Return the probes of a loop. `current` returns its training, which changes if the swarm has an older layout."""

    first = current().leaves

    def sample_weights(count: int) -> Vector:
        weights = map(first.current, range(first.trained))
        if (leaves := current().leaves) is not first:  # it has further leaves, or all of pmap's copies
            indices = map(leaves.names.index, first.names[: first.trained])
            weights = map(lambda index, size: leaves.read(index)[:size], indices, first.sizes, strict=False)
        return np.concatenate([_sample(leaf, count) for leaf in weights])

    def scales(has_trained: bool) -> Scales:
        optimizer = current().optimizer
        is_peak = not (has_trained or optimizer.has_field("hyperparams_states", "learning_rate"))
        name = "Adam" if optimizer.squares else "SGD" if optimizer.momentum else ""
        return Scales(name, optimizer.scalar(*RATE_NAMES) if is_peak else 0.0)

    compared = {first.all_names[number]: number for number, role in enumerate(first.roles) if role is Role.COMPARED}
    return Probes(
        sample_weights=sample_weights,
        scales=scales,
        current_rate=lambda: current().optimizer.scalar(*RATE_NAMES),
        local_state=LocalState(
            compared,
            lambda: {name: _sample(current().leaves.all[number], SAMPLE_SIZE) for name, number in compared.items()},
            LOCAL_STATE_WARNING,
        ),
        overwriting_advice="Begin the loop with params = swarm.params, and load checkpoints before join",
        idle_advice=(
            "Pass swarm.step() the result of each training step, and train what it returns. If the step changes a "
            "Flax NNX module in place, pass the module itself to join and to swarm.step()"
        ),
    )


class LostUpdates:
    """Finds a loop that drops what `swarm.step` returns: its steps begin at the weights from before the update."""

    def __init__(self) -> None:
        self._updates_to_watch = WATCHED_UPDATES
        self._lost = 0
        self._watched: tuple[int, Vector, Vector] | None = None  # a leaf's index, and its samples before and after

    def watch_another(self) -> None:
        self._updates_to_watch = max(1, self._updates_to_watch)

    def on_updates(self, leaves: Leaves, before: list[Any]) -> None:
        """Sample one leaf that peers have changed. `before` holds the trained leaves without their updates."""
        if not self._updates_to_watch or self._lost == LOST_UPDATES_MAX:
            return
        changed = (index for index, leaf in enumerate(before) if leaves.current(index) is not leaf)
        if (index := max(changed, key=leaves.sizes.__getitem__, default=None)) is not None:
            old, new = (_sample(leaf, SAMPLE_SIZE) for leaf in (before[index], leaves.current(index)))
            if not np.array_equal(old, new):
                self._watched = index, old, new
                self._updates_to_watch -= 1

    def on_step(self, leaves: Leaves, *, is_held: bool = False) -> str:
        """Return a notice for the user if one is due, or else "". A held step shows nothing, since it was undone."""
        if is_held:
            self._watched = None
        if self._watched is None:
            return ""
        (index, old, new), self._watched = self._watched, None
        sample = _sample(leaves.current(index), SAMPLE_SIZE)
        to_old, to_new = np.linalg.norm(sample - old), np.linalg.norm(sample - new)
        if to_old < to_new / 4:
            self._lost += 1
            self.watch_another()
        elif to_new < to_old:
            self._lost = 0
        if self._lost < LOST_UPDATES_MAX:
            return ""
        return (
            "this member's steps undo the peers' updates, so it learns nothing from them. Train what swarm.step() "
            "returns: params = swarm.step(params), or with the state of a Flax NNX module, nnx.update(model, params)"
        )


def _sample(leaf: Any, count: int) -> Vector:
    """Return at most `count` evenly spaced values of a leaf, which are the same ones for NumPy and JAX."""
    if isinstance(leaf, str) or (isinstance(leaf, np.ndarray) and leaf.dtype.kind in "SU"):
        checksum = zlib.crc32(repr(np.asarray(leaf).tolist()).encode())
        return np.frombuffer(checksum.to_bytes(4), np.uint8).astype(np.float32)
    size = int(np.prod(np.shape(leaf)))
    stride = max(1, -(-size // count)) | 1  # an even one would meet only a few columns of a matrix
    if is_jax_array(leaf) and size > FETCHED_VALUES_MAX:
        return np.asarray(sample_on_device(leaf, stride))
    sample: Vector = np.asarray(leaf).flat[::stride].astype(np.float32)
    return sample


def layer_settings(leaves: Leaves) -> Iterator[tuple[str, Any]]:
    """Yield the names and JSON values of the settings of Equinox's and Flax's modules, such as their activations."""
    nodes = {parent.path: parent.node for ancestors in leaves.ancestry[: leaves.state_start] for parent in ancestors}
    for path, node in nodes.items():
        module = getattr(getattr(node, "apply_fn", None), "__self__", node)  # a TrainState's model
        if not is_from(module, ("equinox", "flax")):
            continue
        for key, value in getattr(module, "__dict__", {}).items():
            if SETTING_NAME.fullmatch(key) and not hasattr(value, "shape"):
                with suppress(TypeError):  # a layer, which has its own settings
                    yield f"{path}/{key}".lstrip("/"), to_json(getattr(value, "__name__", value))
