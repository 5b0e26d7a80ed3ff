"""Holds the floating-point leaves of a user's parameters, without ever changing an array that the user has seen.

Updates go to a copy of a leaf: in CPU memory, or for a streamed JAX array on its device. `tree` turns these copies into
arrays like the originals.
"""

from __future__ import annotations

import sys
import weakref
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.arrays.layout import FlatLeaves
from gossip.arrays.trees import flatten, is_exchanged, is_jax_array
from gossip.errors import SpecError

# Scaling a step takes two passes over the parameters. So factors near 1 are collected until they add up to this change.
SCALING_MIN = 0.25


class Leaves(FlatLeaves):
    """The exchanged leaves of a tree."""

    def __init__(self, tree: Any) -> None:
        """Raises SpecError if the tree has nothing to train, or a leaf that cannot be exchanged."""
        self._all_names, self._all, self._rebuild = flatten(tree)
        self._refuse_tracers(self._all_names, self._all)
        pairs = enumerate(zip(self._all_names, self._all, strict=True))
        shapes = {number: np.shape(leaf) for number, (name, leaf) in pairs if is_exchanged(name, leaf)}
        super().__init__(self._all_names, shapes)
        self._replaced: dict[int, weakref.ref[Any]] = {}  # leaves for which `tree` has returned others
        self._before_step: list[Any] = []  # copies of the trained leaves, while the next step is to be scaled
        self._factor = 1.0
        self._unapplied = 0.0  # the sum of (factor - 1) since the last scaled step

    def dtype(self, index: int) -> np.dtype[Any]:
        return np.dtype(getattr(self._all[self._numbers[index]], "dtype", np.float64))

    @property
    def are_donated(self) -> bool:
        """Whether a jitted step has deleted the leaves, and its result has not come back yet."""
        return any(is_jax_array(leaf) and leaf.is_deleted() for leaf in self._all)

    def check(self) -> None:
        if self.are_donated:
            raise SpecError(
                "the parameters were donated to a jitted function, and its result has not reached the swarm; call "
                "params = swarm.step(params) after every step"
            )

    def wait(self) -> None:
        for leaf in filter(is_jax_array, self._all):
            leaf.block_until_ready()

    def _values(self, index: int) -> NDArray[Any]:
        return np.asarray(self._all[self._numbers[index]])

    def jax_array(self, index: int) -> Any:
        leaf = self._all[self._numbers[index]]
        return leaf if is_jax_array(leaf) and not leaf.weak_type and index not in self._edited else None

    def replace(self, index: int, array: Any) -> None:
        self._all[self._numbers[index]] = array
        self._private.add(index)

    def tree(self) -> Any:
        """Return the parameters with all edits."""
        while self._edited:
            index, values = self._edited.popitem()
            self.replace(index, like(self._all[self._numbers[index]], values.reshape(self.shapes[index])))
        while self._private:
            if (index := self._private.pop()) < len(self._before_step):
                self._before_step[index] = _copy(self._all[self._numbers[index]])
        return self._rebuild(iter(self._all))

    def state(self) -> tuple[list[Any], list[Any]]:
        """Return what `restore` needs to undo all later edits."""
        self.tree()
        return list(self._all), list(self._before_step)

    def restore(self, state: tuple[list[Any], list[Any]]) -> None:
        self._all, self._before_step = state
        self._edited, self._private = {}, set()

    def result_of_step(self, given: list[Any], factor: float) -> Any:
        """Return the tree for the next step, whose length should be scaled by `factor`. `given` came from `take`."""
        self._before_step = []
        tree = self.tree()
        self._unapplied += factor - 1
        if abs(self._unapplied) >= SCALING_MIN:
            self._factor, self._unapplied = max(0.0, 1 + self._unapplied), 0.0
            self._before_step = [_copy(self._all[number]) for number in self._numbers[: self.trained]]
        changed = (number for number in self._numbers if self._all[number] is not given[number])
        self._replaced = {n: weakref.ref(given[n]) for n in changed if isinstance(given[n], np.ndarray)}
        return tree

    def take(self, tree: Any) -> list[Any]:
        """Adopt the result of a training step, scale that step, and return the leaves as they were given.

        Raises:
            SpecError: If the tree is not like the last one. Nothing is changed then.
        """
        names, leaves, rebuild = flatten(tree)
        self._refuse_tracers(names, leaves)
        if names != self._all_names:
            raise SpecError(f"{_first_difference(self._all_names, names)}; the structure must stay as it was in join()")
        for name, number, shape in zip(self.names, self._numbers, self.shapes, strict=True):
            leaf = leaves[number]
            old = self._all[number]
            has_same_type = type(leaf) is type(old) and getattr(leaf, "dtype", None) is getattr(old, "dtype", None)
            if not (has_same_type or is_exchanged(name, leaf)) or getattr(leaf, "shape", ()) != shape:
                found = f"{getattr(leaf, 'dtype', type(leaf).__name__)} of shape {np.shape(leaf)}"
                raise SpecError(f"{name} is now {found}: expected floats of shape {shape}, as in join()")
            if number in self._replaced and self._replaced[number]() is leaf:
                raise SpecError(
                    f"{name} is an array that the last swarm.step() has replaced, so the peers' updates are lost; go "
                    "on with its result: params = swarm.step(params)"
                )
        self._all = list(leaves)
        self._rebuild = rebuild
        self._edited, self._private = {}, set()
        self._scale_step()
        return leaves

    def _scale_step(self) -> None:
        if not self._before_step:
            return
        numbers = self._numbers[: self.trained]
        new = [self._all[number] for number in numbers]
        if all(map(is_jax_array, new + self._before_step)):
            scaled = _jitted_scaling()(self._before_step, new, self._factor)
        else:
            scaled = [_scaled(*pair, self._factor) for pair in zip(self._before_step, new, strict=True)]
        self._before_step = []
        for number, leaf in zip(numbers, scaled, strict=True):
            self._all[number] = leaf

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
