"""Gives a DataLoader a member's shard of a dataset."""

from __future__ import annotations

from torch.utils.data import Sampler

from gossip.loop.sampler import ShardSampler


class SwarmSampler(ShardSampler, Sampler[int]):
    """Pass it to a DataLoader as `sampler=swarm.sampler(data)`. Batches that workers have prefetched count as seen."""
