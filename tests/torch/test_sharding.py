"""Tests that sharding keeps the batches and groups of a custom sampler intact."""

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.torch.sampler import SwarmSampler  # noqa: E402
from gossip.torch.sharding import shard_loader  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]


def sharded_batches(order: list[int], member: int, members: int) -> list[list[int]]:
    """Return the batches of four indices that one of a swarm's `members` gets from a sampler that yields `order`."""
    keys = [bytes([number]) * 32 for number in range(members)]
    loader = torch.utils.data.DataLoader(range(max(order) + 1), 4, sampler=order)
    shard_loader(loader, lambda data: SwarmSampler(data, lambda: keys[member], lambda: keys))
    return [batch.tolist() for batch in loader]


@pytest.mark.parametrize("prompts", [2, 4])
def test_repeated_batches_stay_together(prompts: int) -> None:
    """Imitates a sampler for reinforcement learning, which repeats prompts. All repetitions must go to one member.

    Each prompt's index appears twice in a row, and each group of prompts appears three times. With four prompts, a
    group fills two batches, as it would with two ranks.
    """
    groups = [[first + n // 2 for n in range(2 * prompts)] * 3 for first in range(0, 120, prompts)]
    order = np.ravel(groups).tolist()
    first_shard, second_shard = (np.reshape(sharded_batches(order, member, 2), np.shape(groups)) for member in range(2))
    assert all(group in groups for group in first_shard.tolist() + second_shard.tolist())
    assert sorted([*np.unique(first_shard), *np.unique(second_shard)]) == list(range(120))


def test_incomplete_batch_stays_last() -> None:
    batches = sharded_batches(list(range(102)), 0, 2)
    assert len(batches) == 26 and batches[-1] == [100, 101] and all(batch[0] % 4 == 0 for batch in batches)


def test_single_member_keeps_sampler_order() -> None:
    assert sharded_batches([5, 5, 1, 3, 3, 0], 0, 1) == [[5, 5, 1, 3], [3, 0]]


def test_custom_batch_sampler_is_divided_by_whole_batches_and_restored() -> None:
    batches = [[index, 399 - index] for index in range(200)]
    keys = [bytes([number]) * 32 for number in range(2)]
    shares = []
    for key in keys:
        loader = torch.utils.data.DataLoader(range(400), batch_sampler=batches)
        restore = shard_loader(loader, lambda data, key=key: SwarmSampler(data, lambda: key, lambda: keys))
        drawn = [tuple(batch.tolist()) for batch in loader]
        assert len(drawn) == len(loader) == 200
        shares.append(set(drawn))
        restore()
        assert loader.batch_sampler is batches
    assert shares[0].isdisjoint(shares[1]) and shares[0] | shares[1] == set(map(tuple, batches))


def test_each_pass_divides_the_samples_anew() -> None:
    """A member that kept its half would fit it better than the other half, and be taken for non-IID."""
    keys = [bytes([number]) * 32 for number in range(2)]
    samplers = [SwarmSampler(range(512), lambda key=key: key, lambda: keys) for key in keys]
    passes = [[set(sampler) for sampler in samplers] for _ in range(12)]
    assert all(first.isdisjoint(second) and len(first | second) == 512 for first, second in passes)
    assert len(set().union(*(first for first, _ in passes))) > 500
    loader = torch.utils.data.DataLoader(range(512), 4)
    shard_loader(loader, lambda data: samplers[0])
    drawn = torch.cat(list(loader)).tolist()
    assert set(drawn[: len(passes[0][0])]) == passes[0][0] and len(set(drawn)) > 1.3 * len(passes[0][0])
