"""Tests the batch sampler, which draws each sample of a node's shard once per epoch, in a reproducible order."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.data.sampler import Sampler
from gossip.errors import DataError


@settings(max_examples=60)
@given(st.integers(1, 40), st.integers(1, 50), st.integers(0, 2**32 - 1))
def test_each_epoch_draws_every_sample_once(shard_size: int, batch: int, seed: int) -> None:
    """This holds for any batch size, even one larger than the shard."""
    sampler = Sampler(np.arange(100, 100 + shard_size), batch, seed)
    drawn = np.concatenate([sampler.next_batch().copy() for _ in range(3 * shard_size // batch + 3)])
    for epoch in range(len(drawn) // shard_size):
        assert sorted(drawn[epoch * shard_size : (epoch + 1) * shard_size].tolist()) == list(
            range(100, 100 + shard_size)
        )


@pytest.mark.slow
@settings(max_examples=60)
@given(st.integers(1, 40), st.integers(1, 50), st.integers(0, 20))
def test_restored_sampler_continues_with_the_next_sample(shard_size: int, batch: int, steps: int) -> None:
    """A resumed run gets the same batches as an uninterrupted run."""
    first = Sampler(np.arange(shard_size), batch, 5)
    second = Sampler(np.arange(shard_size), batch, 5)
    for _ in range(steps):
        first.next_batch()
    second.restore(first.state())
    for _ in range(3):
        assert np.array_equal(first.next_batch(), second.next_batch())
    assert first.state() == second.state()


def test_order_differs_between_epochs_and_seeds() -> None:
    """A fixed order would make the gradient noise periodic."""
    seed_1 = Sampler(np.arange(50), 50, 1)
    seed_2 = Sampler(np.arange(50), 50, 2)
    first = seed_1.next_batch().copy()
    second = seed_1.next_batch().copy()
    other_seed_batch = seed_2.next_batch()
    assert not np.array_equal(first, second)
    assert not np.array_equal(first, other_seed_batch)
    assert (seed_1.epoch, seed_1.position) == (1, 50)


def test_next_batch_reuses_its_buffer() -> None:
    """The training step must not allocate."""
    sampler = Sampler(np.arange(10), 4, 1)
    assert sampler.next_batch() is sampler.next_batch()
    assert sampler.next_batch().dtype == np.int64


def test_restore_beyond_a_smaller_shard_starts_the_next_epoch() -> None:
    """A user may delete pictures before resuming, so the saved position can lie beyond the end of the data."""
    sampler = Sampler(np.arange(10), 4, 1)
    sampler.restore({"epoch": 2, "position": 11})
    assert len(sampler.next_batch()) == 4
    assert sampler.state() == {"epoch": 3, "position": 4}


@pytest.mark.parametrize("state", [{}, {"epoch": 0, "position": 2**40}, {"epoch": -1, "position": 0}])
def test_restore_rejects_invalid_state(state: dict[str, int]) -> None:
    """A damaged checkpoint must not be accepted silently."""
    sampler = Sampler(np.arange(10), 4, 1)
    with pytest.raises(DataError, match="not a valid sampler position"):
        sampler.restore(state)
    assert sampler.state() == {"epoch": 0, "position": 0}
