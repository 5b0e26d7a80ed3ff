"""Holds the floating-point leaves of a user's parameters, without ever changing an array that the user has seen.

Updates go to a copy of a leaf: in CPU memory, or for a streamed JAX array on its device. `tree` turns these copies into
arrays like the originals.
"""

import sys
import weakref
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.arrays.layout import FlatLeaves
from gossip.arrays.roles import Role, equinox_statistics, is_batch_counter, role_of
from gossip.arrays.stacked_copies import StackedCopies, are_stacked
from gossip.arrays.trees import ancestry, flatten, is_exchanged, is_jax_array
from gossip.errors import SpecError

# Scaling a step takes two passes over the parameters. So factors near 1 are collected until they add up to this change.
SCALING_MIN = 0.25


class Leaves(FlatLeaves):
    """The exchanged leaves of a tree.

    Attributes:
        all: Every leaf of the parameters, and from `state_start` on those of the optimizer's state, without `pmap`'s
            copies. A leaf's *number* is its place here, and in `all_names`, `roles` and `ancestry`. Its *index* is its
            place among the exchanged leaves.
        batch_counters: The numbers of the counters of Equinox's BatchNorm layers, by name.
        collects_factors: Whether factors near 1 may be collected, and applied to a later step.
    """

    def __init__(self, tree: Any, state: Any = None, *, is_plain: bool = False) -> None:
        """Raises SpecError if the tree has nothing to train, or a leaf that cannot be exchanged.

        Args:
            tree: The parameters.
            state: An optimizer's state that is not inside them.
            is_plain: Exchange every floating-point leaf of the parameters as it is, as version 0.7 did.
        """
        self._tree, self._state = flatten(tree), flatten([] if state is None else [state])
        self.state_start = len(self._tree.names)
        self.all_names = self._tree.names + self._state.names
        self.all = self._tree.leaves + self._state.leaves
        self._refuse_tracers(self.all_names, self.all)
        above, above_state = {} if is_plain else ancestry(tree), ancestry([state])
        self.ancestry = [above.get(name, ()) for name in self._tree.names]
        self.roles = list(map(role_of, self._tree.names, self._tree.leaves, self.ancestry, strict=True))
        self.ancestry += [above_state.get(name, ()) for name in self._state.names]
        self.roles += [Role.OPTIMIZER] * len(self._state.names)
        numbers = [number for number, role in enumerate(self.roles) if role is Role.EXCHANGED]
        self._copies = StackedCopies() if not is_plain and are_stacked([self.all[n] for n in numbers]) else None
        if self._copies is not None:
            self.all = self._copies.unstack(self.all)
        shapes = {number: np.shape(self.all[number]) for number in numbers}
        super().__init__(self.all_names, shapes, [n for n in equinox_statistics(self.ancestry) if n in shapes])
        self.batch_counters = {self.all_names[n]: n for n, above in enumerate(self.ancestry) if is_batch_counter(above)}
        self.collects_factors = True
        self._replaced: dict[int, weakref.ref[Any]] = {}  # leaves for which `tree` has returned others
        self._before_step: list[Any] = []  # copies of the trained leaves, while the next step is to be scaled
        self._factor = 1.0
        self._unapplied = 0.0  # the sum of (factor - 1) since the last scaled step

    def dtype(self, index: int) -> np.dtype[Any]:
        return np.dtype(getattr(self.all[self._numbers[index]], "dtype", np.float64))

    @property
    def are_donated(self) -> bool:
        """Whether a jitted step has deleted the leaves, and its result has not come back yet."""
        return any(is_jax_array(leaf) and leaf.is_deleted() for leaf in self._exchanged())

    def check(self) -> None:
        if self.are_donated:
            raise SpecError(
                "the parameters were donated to a jitted function, and its result has not reached the swarm; call "
                "params = swarm.step(params) after every step"
            )

    def wait(self) -> None:
        for leaf in filter(is_jax_array, self._exchanged()):
            leaf.block_until_ready()

    def _exchanged(self) -> list[Any]:
        return [self.all[number] for number in self._numbers]

    def current(self, index: int) -> Any:
        """Return a leaf with its edits, which must be neither changed nor kept."""
        return self._edited.get(index, self.all[self._numbers[index]])

    def _values(self, index: int) -> NDArray[Any]:
        return np.asarray(self.all[self._numbers[index]])

    def jax_array(self, index: int) -> Any:
        leaf = self.all[self._numbers[index]]
        return leaf if is_jax_array(leaf) and not leaf.weak_type and index not in self._edited else None

    def replace(self, index: int, array: Any) -> None:
        self.all[self._numbers[index]] = array
        self._private.add(index)

    def tree(self) -> Any:
        """Return the parameters with all edits, in new containers."""
        return self._tree.rebuild(iter(self._finished()))

    def updated_tree(self) -> Any:
        """Like `tree`, but update the user's Flax NNX objects in place."""
        return self._tree.update(iter(self._finished()))

    def updated_state(self) -> Any:
        """Likewise return the optimizer's state, or None."""
        return next(iter(self._state.update(iter(self._finished()[self.state_start :]))), None)

    def _finished(self) -> list[Any]:
        self._apply_edits()
        return self.all if self._copies is None else self._copies.stack(self.all)

    def _apply_edits(self) -> None:
        while self._edited:
            index, values = self._edited.popitem()
            self.replace(index, like(self.all[self._numbers[index]], values.reshape(self.shapes[index])))
        while self._private:
            if (index := self._private.pop()) < len(self._before_step):
                self._before_step[index] = _copy(self.all[self._numbers[index]])

    def state(self) -> tuple[list[Any], list[Any]]:
        """Return what `restore` needs to undo all later edits."""
        self._apply_edits()
        return list(self.all), list(self._before_step)

    def restore(self, state: tuple[list[Any], list[Any]]) -> None:
        self.all, self._before_step = state
        self._edited, self._private = {}, set()

    def end_step(self, given: list[Any], factor: float) -> None:
        """Prepare the next step, whose length should be scaled by `factor`. `given` came from `take`."""
        self._before_step = []
        self._apply_edits()
        self._factor = self._collect(factor) if factor else 0.0  # a held step must be this very one
        if self._factor != 1:
            self._before_step = list(map(_copy, self.trained_of(self.all)))
        changed = (number for number in self._numbers if self.all[number] is not given[number])
        self._replaced = {n: weakref.ref(given[n]) for n in changed if isinstance(given[n], np.ndarray)}

    def undo_next_step(self) -> None:
        """Have the next `take` keep the trained leaves as they are now."""
        self._apply_edits()
        self.end_step(list(self.all), 0.0)

    def _collect(self, factor: float) -> float:
        """Return the factor to apply now, which is 1 while the collected ones change little."""
        self._unapplied += factor - 1
        if abs(self._unapplied) < (SCALING_MIN if self.collects_factors else 1e-6):
            return 1.0
        factor, self._unapplied = max(0.0, 1 + self._unapplied), 0.0
        return factor

    def trained_of(self, leaves: list[Any]) -> list[Any]:
        """Return the trained ones of leaves that are numbered like `all`."""
        return [leaves[number] for number in self._numbers[: self.trained]]

    def take(self, tree: Any, state: Any = None) -> list[Any]:
        """Adopt the result of a training step, scale that step, and return the leaves as they were given.

        Raises:
            SpecError: If the tree is not like the last one. Nothing is changed then.
        """
        flat, flat_state = flatten(tree), flatten([] if state is None else [state])
        leaves = flat.leaves + flat_state.leaves
        self._refuse_tracers(flat.names + flat_state.names, leaves)
        if flat.names != self._tree.names:
            difference = _first_difference(self._tree.names, flat.names)
            raise SpecError(f"{difference}; the structure must stay as it was in join()")
        if flat_state.names != self._state.names:
            raise SpecError(
                "the optimizer's state has another structure than in join(); pass it to both, or to neither"
            )
        if self._copies is not None:
            largest = self.sizes.index(max(self.sizes[: self.trained]))
            self._copies.check_step(self.names[largest], leaves[self._numbers[largest]])
            leaves = self._copies.unstack(leaves)
        for name, number, shape in zip(self.names, self._numbers, self.shapes, strict=True):
            leaf = leaves[number]
            old = self.all[number]
            has_same_type = type(leaf) is type(old) and getattr(leaf, "dtype", None) is getattr(old, "dtype", None)
            if not (has_same_type or is_exchanged(name, leaf)) or getattr(leaf, "shape", ()) != shape:
                found = f"{getattr(leaf, 'dtype', type(leaf).__name__)} of shape {np.shape(leaf)}"
                raise SpecError(f"{name} is now {found}: expected floats of shape {shape}, as in join()")
            if number in self._replaced and self._replaced[number]() is leaf:
                raise SpecError(
                    f"{name} is an array that the last swarm.step() has replaced, so the peers' updates are lost; go "
                    "on with its result: params = swarm.step(params)"
                )
        self.all = list(leaves)
        self._tree, self._state = flat, flat_state
        self._edited, self._private = {}, set()
        self._scale_step()
        return leaves

    def _scale_step(self) -> None:
        if not self._before_step:
            return
        numbers = self._numbers[: self.trained]
        new = self.trained_of(self.all)
        if not self._factor:
            scaled = self._before_step
        elif all(map(is_jax_array, new + self._before_step)):
            scaled = _jitted_scaling()(self._before_step, new, self._factor)
        else:
            scaled = [_scaled(*pair, self._factor) for pair in zip(self._before_step, new, strict=True)]
        self._before_step = []
        for number, leaf in zip(numbers, scaled, strict=True):
            self.all[number] = leaf

    @staticmethod
    def _refuse_tracers(names: list[str], leaves: list[Any]) -> None:
        if (jax := sys.modules.get("jax")) is None:
            return
        for name, leaf in zip(names, leaves, strict=True):
            if isinstance(leaf, jax.core.Tracer):
                raise SpecError(
                    f"{name} is being traced: gossip cannot run inside jit, scan or grad; call it between jitted steps"
                )


def _first_difference(old: list[str], new: list[str]) -> str:
    if missing := set(old) - set(new):
        return f"the parameters no longer have {min(missing)}"
    added = set(new) - set(old)
    return f"the parameters now also have {min(added)}" if added else "the parameters' leaves are in another order"


def like(old: Any, values: NDArray[Any]) -> Any:
    """Return `values` with everything of `old` on which a jitted function's compilation depends."""
    if not is_jax_array(old):
        return values if isinstance(old, np.ndarray) else type(old)(values)
    jax = sys.modules["jax"]
    if old.weak_type:
        values = jax.numpy.full(old.shape, 0.0).at[...].set(values)
    return jax.device_put(values, old.sharding if old.committed else None)


def _copy(leaf: Any) -> Any:
    return leaf if isinstance(leaf, float) else leaf.copy()


def _scaled(before: Any, after: Any, factor: float) -> Any:
    """Return before + factor * (after - before), computed with at least 32 bits, with the type of `after`."""
    values = np.asarray(after)
    result = np.array(values, np.promote_types(values.dtype, np.float32))
    result -= np.asarray(before)
    result *= factor
    result += np.asarray(before)
    return like(after, result.astype(values.dtype, copy=False))


@cache
def _jitted_scaling() -> Any:
    """Return a function that gives the scaled leaves, in the memory of `before`."""
    jax = sys.modules["jax"]

    def scale_leaf(before: Any, after: Any, factor: Any) -> Any:
        if after.dtype.itemsize >= 4:
            return after + (factor - 1) * (after - before)
        wide = after.astype("float32")
        return (wide + (factor - 1) * (wide - before)).astype(after.dtype)

    def scale(before: list[Any], after: list[Any], factor: Any) -> list[Any]:
        return [scale_leaf(*pair, factor) for pair in zip(before, after, strict=True)]

    return jax.jit(scale, donate_argnums=0)
