"""Reads and writes the optimizer's state among the leaves, for loop/saving/folder_checkpoint.py.

Settings such as the learning rate stay as the program has made them. Gradient accumulation begins a new cycle, from
which schedules.py measures its pace.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.arrays.leaves import Leaves, like
from gossip.arrays.probes import RATE_NAMES
from gossip.arrays.roles import Role
from gossip.arrays.training import Training
from gossip.arrays.trees import is_jax_array
from gossip.loop.saving.folder_checkpoint import NamedArrays

UNSAVED_FIELDS = {"hyperparams", "mini_step", "acc_grads"}  # of optax


class SavedState:
    """Implements `OptimizerState` for the training that `current` returns.

    A state inside the parameters is restored at once, and reaches the loop with `swarm.params`. One that was passed as
    `state` is pending until `hand_over`, because only the result of `swarm.step` can replace the loop's own.
    """

    def __init__(self, current: Callable[[], Training]) -> None:
        self._current = current
        self._pending: dict[int, NDArray[Any]] = {}  # by the leaves' numbers

    @property
    def is_pending(self) -> bool:
        return bool(self._pending)

    def arrays(self) -> NamedArrays:
        leaves = self._current().leaves
        for name, number in _saved_leaves(leaves).items():
            try:
                values = storable_copy(self._pending.get(number, leaves.all[number]))
            except RuntimeError:  # an interrupted step has donated it, or broken the device
                return
            yield name, values

    def restore(self, arrays: NamedArrays) -> None:
        leaves = self._current().leaves
        numbers, saved = _saved_leaves(leaves), dict(arrays)
        if saved.keys() == numbers.keys():
            by_number = {numbers[name]: values for name, values in saved.items()}
            self._write({number: values for number, values in by_number.items() if number < leaves.state_start})
            self._pending = {number: values for number, values in by_number.items() if number >= leaves.state_start}

    def hand_over(self) -> None:
        """Replace the state that the loop has passed by the saved one."""
        self._write(self._pending)
        self._pending = {}

    def _write(self, by_number: dict[int, NDArray[Any]]) -> None:
        training = self._current()
        for number, values in by_number.items():
            old = training.leaves.all[number]
            training.leaves.all[number] = like(old, values.astype(getattr(old, "dtype", values.dtype), copy=False))
        training.on_state_replaced()


def storable_copy(values: Any) -> NDArray[Any]:
    """Return a copy that later steps cannot change, as float32 if NumPy's files lack its type, such as bfloat16."""
    array = np.asarray(values)
    return array.astype(np.float32 if array.dtype.kind == "V" else array.dtype)


def _saved_leaves(leaves: Leaves) -> dict[str, int]:
    """Return the numbers of the leaves to save, by names that change with their places and shapes."""
    return {
        f"{'state' if number >= leaves.state_start else 'params'} {name} {list(np.shape(leaves.all[number]))}": number
        for number, name in enumerate(leaves.all_names)
        if _holds_numbers(leaves.all[number]) and _is_saved(leaves, number)
    }


def _holds_numbers(leaf: Any) -> bool:
    if is_jax_array(leaf):
        return not str(leaf.dtype).startswith("key")
    return leaf.dtype.kind in "biufV" if isinstance(leaf, np.ndarray | np.generic) else isinstance(leaf, int | float)


def _is_saved(leaves: Leaves, number: int) -> bool:
    ancestors = leaves.ancestry[number]
    if leaves.roles[number] is not Role.OPTIMIZER:  # a train state counts its steps beside the optimizer's state
        return any(parent.key == "step" and "opt_state" in parent.keys for parent in ancestors[-1:])
    keys = {parent.key for parent in ancestors}
    is_rate = not np.shape(leaves.all[number]) and not keys.isdisjoint(RATE_NAMES) and "count" not in keys
    return not is_rate and keys.isdisjoint(UNSAVED_FIELDS)
