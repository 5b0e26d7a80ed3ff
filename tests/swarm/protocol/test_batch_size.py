"""Tests of the automatic batch size, which follows the members' reported throughput."""

import random

import pytest

from gossip.swarm.protocol.exchanging.batch_size import BatchSize
from gossip.swarm.protocol.exchanging.config import DEFAULTS
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership

CONFIG = DEFAULTS.batch


def chosen_batch_sizes(rates: list[float]) -> list[int]:
    """Return the batch sizes set by a node that does 1,000 samples a second, given its peers' rates."""
    membership = Membership(b"m" * 32, "m:1", random.Random(1))
    membership.set_status(samples_per_s=1_000.0)
    for number, rate in enumerate(rates):
        key = bytes([number]) * 32
        status = Status(sequence=1, phase=Phase.TRAINING, samples_per_s=rate)
        membership.on_updates(key, (Update(key, "x:1", incarnation=0, state=State.ALIVE, status=status),), now=0.0)
    batching = BatchSize(membership, batch=32)
    effects = batching.on_steps(0.0) + batching.on_steps(CONFIG.reassess_s)
    return [effect.batch for effect in effects if isinstance(effect, ev.SetBatch)]


@pytest.mark.parametrize(
    ("rates", "batches"),
    [([250.0, 250.0, 250.0, 0.0], [128]), ([250.0, 0.0, 0.0], []), ([0.0], []), ([], [])],
    ids=["one peer has no rate", "most peers have no rate", "the only peer has no rate", "no peers"],
)
def test_batch_size_ignores_peers_without_a_rate(rates: list[float], batches: list[int]) -> None:
    """A broken or dishonest peer that reports 0 samples a second must not disable the adaptation for everybody."""
    assert chosen_batch_sizes(rates) == batches
