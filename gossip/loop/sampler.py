"""Divides a dataset among the members of a swarm.

Each member computes its own shard from the list of all members' public keys, so no coordination is needed.

The shards change with each pass over the data. A member that kept its shard would fit it better than the others, so its
data would act as non-IID. Members that are in the same pass have disjoint shards, and others have independent ones.
"""

import random
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from typing import Any

from gossip.errors import SpecError
from gossip.swarm.protocol.chunks.readers import Readers

PART_COUNT = 256  # sample i belongs to part i % PART_COUNT, and whole parts are assigned to members


class ShardSampler:
    """Yields the indices of this member's shard, in a new random order each epoch.

    The shards are reassigned between epochs. `state_dict` saves the position within an epoch,
    and `load_state_dict` resumes there.
    """

    def __init__(
        self,
        data: Sized,
        key: Callable[[], bytes],
        members: Callable[[], Sequence[bytes]],
        rank: int = 0,
        ranks: int = 1,
    ) -> None:
        """Create the sampler for one process.

        Args:
            data: The dataset.
            key: Returns this member's key.
            members: Returns the keys of all current members.
            rank: This process's rank within the member.
            ranks: The member's number of processes, which split its shard equally.

        Raises:
            SpecError: If the dataset has no length.
        """
        if not hasattr(data, "__len__"):
            raise SpecError(
                "this dataset has no length, so it cannot be split among the members; expected one with len(data)"
            )
        self.epoch = 0
        self._count = len(data)
        self._key = key
        self._members = members
        self._rank = rank
        self._ranks = ranks
        self._readers = Readers(min(PART_COUNT, len(data)))  # assigns the parts to members
        self._parts: list[int] = []  # this member's parts in the current epoch
        self._shuffle_seed = ""
        self._position = 0  # indices yielded in the current epoch
        self._is_resuming = False  # the next iteration continues a restored epoch
        self._cached_members: Sequence[bytes] | None = None  # the members at the last call of `owns`
        self._cached_parts: frozenset[int] = frozenset()  # this member's parts at that time

    def __len__(self) -> int:
        if self._is_resuming:
            return self._length(self._parts) - self._position
        return self._length(self._assigned_parts(self.epoch))

    def __iter__(self) -> Iterator[int]:
        if not self._is_resuming:
            self._parts = self._assigned_parts(self.epoch)
            self._shuffle_seed = f"{self._key().hex()} {self.epoch}"
            self._position = 0
        self._is_resuming = False
        indices = [index for part in self._parts for index in range(part, self._count, min(PART_COUNT, self._count))]
        random.Random(self._shuffle_seed).shuffle(indices)
        rank_indices = indices[self._rank :: self._ranks][: self._length(self._parts)]
        while self._position < len(rank_indices):
            self._position += 1
            yield rank_indices[self._position - 1]
        self.epoch += 1
        self._position = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the sampler's position. "order" is the shuffle seed, and "taken" counts the yielded indices."""
        return {"epoch": self.epoch, "parts": list(self._parts), "order": self._shuffle_seed, "taken": self._position}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.epoch = int(state["epoch"])
        self._position = int(state.get("taken", 0))
        self._parts = list(state.get("parts", []))
        self._shuffle_seed = str(state.get("order", ""))
        self._is_resuming = self._position > 0

    def owns(self, index: int, epoch: int = 0) -> bool:
        """Return whether a sample is in this member's shard of an epoch, on any of its ranks."""
        members = self._members()
        if members is not self._cached_members:
            self._cached_members = members
            self._cached_parts = frozenset(self._assigned_parts(0))
        return (index + epoch) % min(PART_COUNT, self._count) in self._cached_parts

    def _assigned_parts(self, epoch: int) -> list[int]:
        self._readers.set_weights(dict.fromkeys(self._members(), 1.0))
        parts = range(min(PART_COUNT, self._count))
        return [(part - epoch) % len(parts) for part in self._readers.chunks_assigned_to(self._key(), parts)]

    def _length(self, parts: Sequence[int]) -> int:
        """Return how many indices each of this member's processes gets."""
        return sum(len(range(part, self._count, min(PART_COUNT, self._count))) for part in parts) // self._ranks
