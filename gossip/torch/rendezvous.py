"""Finds the ranks that train a model, and checks that they have all reached the same call.

The check cannot use a collective operation: a collective that only some ranks enter hangs, or is matched with an
unrelated collective. Instead, each rank increments a counter in the key-value store of torch.distributed.
"""

from __future__ import annotations

import gc
import time
import warnings
from collections import Counter
from typing import Any

from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

WARN_AFTER_S = 20.0
POLL_S = 0.005

# How often this process has joined a swarm, keyed by the ranks of the process group.
_join_counts: Counter[tuple[int, ...]] = Counter()


def find_process_group(model: nn.Module) -> Any:
    """Return the process group of the DistributedDataParallel that trains this model, or None without several ranks."""
    if not (distributed.is_available() and distributed.is_initialized()):
        return None
    classes = [DistributedDataParallel]
    for cls in classes:
        classes += cls.__subclasses__()
    trained = {parameter for parameter in model.parameters() if parameter.requires_grad}
    # A module has no reference to its wrapper, so the garbage collector is asked for all wrapper instances.
    for candidate in (*model.modules(), *gc.get_referrers(*classes)):
        if (
            type(candidate) in classes
            and hasattr(candidate, "reducer")
            and not trained.isdisjoint(candidate.parameters())
        ):
            return candidate.process_group if distributed.get_world_size(candidate.process_group) > 1 else None
    return None


class Rendezvous:
    """Checks that all ranks make the same call after the same step. Each rank creates one when it joins."""

    def __init__(self, group: Any) -> None:
        ranks = tuple(distributed.get_process_group_ranks(group))
        _join_counts[ranks] += 1
        store = distributed.distributed_c10d._get_default_store()
        self._store = distributed.PrefixStore(f"gossip {ranks} {_join_counts[ranks]}", store)
        self._world_size = len(ranks)
        self._is_first = distributed.get_rank(group) == 0
        self._steps = 0
        self._calls: Counter[str] = Counter()  # how often each call was made since the last step

    def on_step(self) -> None:
        """Count a step of all ranks."""
        self._steps += 1
        self._calls.clear()

    def wait_for_all_ranks(self, call: str) -> str:
        """Wait for the other ranks, and warn after WARN_AFTER_S. Returns the call's key in the store."""
        key = self._arrive(call)
        if not self._wait_for_all(key, WARN_AFTER_S):
            warnings.warn(
                f"rank {distributed.get_rank()} has waited {WARN_AFTER_S:g} s in {call} for the other ranks, and "
                "keeps waiting; all ranks must get there after the same step",
                stacklevel=4,
            )
        return key

    def is_called_by_all(self, call: str, timeout_s: float) -> bool:
        """Return whether all ranks make this call before the first rank times out. All callers get the same result."""
        if not self._is_first:
            return bool(self._store.get(f"{self.wait_for_all_ranks(call)} is joint") == b"True")
        key = self._arrive(call)
        is_called_by_all = self._wait_for_all(key, timeout_s)
        self._store.set(f"{key} is joint", str(is_called_by_all))
        return is_called_by_all

    def _arrive(self, call: str) -> str:
        self._calls[call] += 1
        key = f"{call} {self._steps} {self._calls[call]}"
        self._store.add(key, 1)
        return key

    def _wait_for_all(self, key: str, timeout_s: float) -> bool:
        deadline = time.perf_counter() + timeout_s
        while self._store.add(key, 0) < self._world_size:  # adding 0 reads the counter
            if time.perf_counter() > deadline:
                return False
            time.sleep(POLL_S)
        return True
