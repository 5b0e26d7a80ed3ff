"""Presents the copies of a model that `jax.pmap` stacks, one for each device, as a single model."""

import sys
from collections.abc import Sequence
from typing import Any

from gossip.arrays.trees import is_jax_array
from gossip.errors import SpecError


class StackedCopies:
    """Takes the first copy of each leaf, and stacks again the leaves that have changed."""

    def __init__(self) -> None:
        self._pairs: dict[int, tuple[Any, Any]] = {}  # by a leaf's number: its first copy, and all copies
        self._steps = 0

    def unstack(self, leaves: Sequence[Any]) -> list[Any]:
        self._pairs = {
            number: (leaf.addressable_shards[0].data.reshape(leaf.shape[1:]), leaf)
            for number, leaf in enumerate(leaves)
            if _is_stacked(leaf)
        }
        return [self._pairs[number][0] if number in self._pairs else leaf for number, leaf in enumerate(leaves)]

    def stack(self, leaves: Sequence[Any]) -> list[Any]:
        jax = sys.modules["jax"]
        for number, (first, stacked) in self._pairs.items():
            if (leaf := leaves[number]) is not first:
                shape = stacked.sharding.shard_shape(stacked.shape)
                shards = [jax.device_put(leaf.reshape(shape), device).copy() for device in stacked.sharding.device_set]
                stacked = jax.make_array_from_single_device_arrays(stacked.shape, stacked.sharding, shards)
                self._pairs[number] = leaf, stacked
        return [self._pairs[number][1] if number in self._pairs else leaf for number, leaf in enumerate(leaves)]

    def check_step(self, name: str, leaf: Any) -> None:
        """Raise SpecError if a trained leaf's copies have come apart. This looks at steps 1, 2, 4, 8 and so on."""
        self._steps += 1
        if self._steps.bit_count() == 1 and not (_is_stacked(leaf) and _has_equal_copies(leaf)):
            raise SpecError(
                f"{name} held one copy for each device in join(), as for pmap, but no longer holds equal copies; "
                "average the gradients with jax.lax.pmean"
            )


def are_stacked(weights: Sequence[Any]) -> bool:
    """Return whether these are copies. The first axis of a sharded model or of an ensemble holds different values.

    Raises:
        SpecError: If further copies are in other processes.
    """
    if not (weights and all(map(_is_stacked, weights))):
        return False
    largest = max(weights, key=lambda leaf: leaf.size)
    if not _has_equal_copies(largest) or (len(weights) == 1 and largest.min() == largest.max()):
        return False
    if sys.modules["jax"].process_count() > 1:
        raise SpecError("pmap over several processes is not supported; let each process join as a member of its own")
    return True


def _is_stacked(leaf: Any) -> bool:
    if not (is_jax_array(leaf) and leaf.ndim and len(leaf) == len(leaf.sharding.device_set)):
        return False
    first_axis = next(iter(getattr(leaf.sharding, "spec", ())), None)
    is_split = type(leaf.sharding).__name__ == "PmapSharding" or first_axis is not None
    return is_split and not str(leaf.dtype).startswith("key")


def _has_equal_copies(leaf: Any) -> bool:
    return not (leaf.max(0) - leaf.min(0)).max() > 1e-3 * abs(leaf).max()  # NaN is reported elsewhere
