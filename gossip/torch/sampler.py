"""Gives a DataLoader a member's shard of a dataset."""

from collections.abc import Sized
from typing import Any

from torch.utils.data import Sampler

from gossip.loop.launch import environment
from gossip.loop.sampler import ShardSampler


class SwarmSampler(ShardSampler, Sampler[int]):
    """Pass it to a DataLoader as `sampler=swarm.sampler(data)`. Batches that workers have prefetched count as seen."""


def new_sampler(swarm: Any, data: Sized, rank: int = 0, ranks: int = 1) -> SwarmSampler:
    """Return the sampler of one of a member's processes. With `--own-data`, only these processes divide the data."""
    is_shared = not environment.current().own_data
    sampler = SwarmSampler(data, lambda: swarm.key, lambda: swarm.keys if is_shared else [swarm.key], rank, ranks)
    swarm.on_dataset(len(data), is_shared=is_shared)
    if is_shared:
        swarm.check_split(data)
    return sampler
