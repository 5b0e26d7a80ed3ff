"""Divides the user's data among the members of a swarm, using only the list of members."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from typing import Any

from torch.utils.data import Sampler

from gossip.errors import SpecError
from gossip.protocol.chunks.readers import Readers

PARTS = 256  # the data is divided into so many parts


class SwarmSampler(Sampler[int]):
    """The indices of this member's part, in a new random order each time. Living members divide all others.

    For a DataLoader: `sampler=swarm.sampler(data)`. Between two epochs parts move to members that have come, and from
    those that are gone. `state_dict` keeps the place within an epoch: after `load_state_dict` the rest of it comes
    first. A DataLoader with workers reads some batches ahead, and these count as seen.
    """

    def __init__(
        self,
        data: Sized,
        key: Callable[[], bytes],
        members: Callable[[], Sequence[bytes]],
        rank: int = 0,
        ranks: int = 1,
    ) -> None:
        """rank, ranks: of a member's own processes, which divide its part equally."""
        if not hasattr(data, "__len__"):
            raise SpecError(
                "this dataset has no length, so it cannot be split among the members; expected one with len(data)"
            )
        self.epoch = 0
        self._count, self._key, self._members = len(data), key, members
        self._rank, self._ranks = rank, ranks
        self._readers = Readers(min(PARTS, len(data)))
        self._parts: list[int] = []  # of the epoch that is under way
        self._shuffle_seed = ""  # what its order follows from
        self._position = 0  # indices given in it
        self._is_resuming = False  # the next epoch is the rest of this one
        self._cached_members: Sequence[bytes] | None = None  # members that `owns` knows
        self._cached_parts: frozenset[int] = frozenset()  # this member's parts, as they were divided among these

    def __len__(self) -> int:
        parts = self._parts if self._is_resuming else self._assigned_parts()
        return self._length(parts) - self._position * self._is_resuming

    def __iter__(self) -> Iterator[int]:
        if not self._is_resuming:
            self._parts, self._shuffle_seed, self._position = (
                self._assigned_parts(),
                f"{self._key().hex()} {self.epoch}",
                0,
            )
        self._is_resuming = False
        indices = [index for part in self._parts for index in range(part, self._count, min(PARTS, self._count))]
        random.Random(self._shuffle_seed).shuffle(indices)
        rank_indices = indices[self._rank :: self._ranks][: self._length(self._parts)]
        while self._position < len(rank_indices):
            self._position += 1
            yield rank_indices[self._position - 1]
        self.epoch += 1
        self._position = 0

    def state_dict(self) -> dict[str, Any]:
        return {"epoch": self.epoch, "parts": list(self._parts), "order": self._shuffle_seed, "taken": self._position}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.epoch, self._position = int(state["epoch"]), int(state.get("taken", 0))
        self._parts, self._shuffle_seed = list(state.get("parts", [])), str(state.get("order", ""))
        self._is_resuming = self._position > 0

    def owns(self, index: int) -> bool:
        """Whether a sample is this member's now. Not for a member's own ranks, which divide its part by its order."""
        members = self._members()
        if members is not self._cached_members:
            self._cached_members, self._cached_parts = members, frozenset(self._assigned_parts())
        return index % min(PARTS, self._count) in self._cached_parts

    def _assigned_parts(self) -> list[int]:
        self._readers.set_weights(dict.fromkeys(self._members(), 1.0))
        return self._readers.read_by(self._key(), range(min(PARTS, self._count)))

    def _length(self, parts: Sequence[int]) -> int:
        """How many indices each of this member's processes gets."""
        return sum(len(range(part, self._count, min(PARTS, self._count))) for part in parts) // self._ranks
