"""Tests that a node's knowledge of its peers (`ExchangePolicy`) survives a checkpoint and a restart.

That knowledge includes which peers have sent harmful updates, and how non-IID the members' data are (their
*heterogeneity*). With `is_own`, a node has private data, and judges peers by their distance rather than by the loss.
"""

import json
from dataclasses import replace

import numpy as np
import pytest

from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer, TrainerState
from gossip.errors import DataError
from gossip.kernels.blocks import BLOCK
from gossip.sim.quadratic import Quadratic, quadratic_data
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.mixing.replica import Replica, exchange
from gossip.swarm.mixing.update import Update

BLOCKS = 8
CLASSES = 4
DATA = quadratic_data(CLASSES)
HONEST = [bytes([number]) * 32 for number in range(5)]
BAD = b"b" * 32


def make_trainer(label: int = 0, policy: PolicyConfig = DEFAULT_POLICY, is_own: bool = False, **train: str) -> Trainer:
    """Return a trainer that has the samples of one class."""
    spec = TrainSpec(batch=8, learning_rate=0.01, warmup=0.0, momentum=0.0, **train)
    shard = np.flatnonzero(DATA.train_labels == label)
    data = replace(DATA, is_own=is_own)
    return Trainer(spec, 1, Quadratic(BLOCKS * BLOCK, CLASSES), data, shard, order_seed=label, policy=policy)


def receive(trainer: Trainer, peer: bytes, distance: float) -> float:
    """Average with a peer whose model is `distance` away in every coordinate.

    Return the fraction of the update that was accepted.
    """
    peer_x = trainer.x + np.float32(distance)
    before = trainer.x.copy()
    replica = Replica(ArrayStore(peer_x))
    replica.coder.ranges[:] = trainer.replica.coder.ranges[:] = 2 * distance
    exchange(replica, trainer.replica, 1.0, keys=(peer, b"us"))
    return float(np.mean(trainer.x - before)) / (distance / 2)


def restarted(trainer: Trainer, change=lambda counters: None, **options: bool) -> Trainer:
    """Return a new trainer restored from this one's state, after passing its counters through JSON.

    `change` may modify the counters in place before they are restored.
    """
    state = trainer.state()
    restored = make_trainer(**options)
    counters = json.loads(json.dumps(state.counters, allow_nan=False))
    change(counters)
    restored.restore(TrainerState(state.arrays, counters))
    restored.begin(ramp_steps=0)
    return restored


@pytest.fixture
def attacked() -> Trainer:
    """A trainer that has reverted so many updates from BAD that it distrusts this peer."""
    trainer = make_trainer()
    trainer.step()
    while not trainer.policy.trust.distrusted:
        for peer in HONEST:
            receive(trainer, peer, 1e-3)
        assert receive(trainer, BAD, 5.0) == pytest.approx(0.0, abs=1e-5)
    return trainer


def test_a_restart_remembers_which_peer_did_harm(attacked: Trainer) -> None:
    """Otherwise an attacker would get a clean record whenever a spot machine is replaced."""
    restored = restarted(attacked)
    assert restored.policy.trust.distrusted == {BAD}
    assert receive(restored, BAD, 1e-3) == pytest.approx(0.0, abs=1e-2), "the bad peer must still be ignored"
    assert receive(restored, HONEST[0], 1e-3) == pytest.approx(1.0, abs=0.3)


def test_checkpoint_without_policy_state_restores_with_no_distrusted_peers(attacked: Trainer) -> None:
    restored = restarted(attacked, lambda counters: counters.pop("policy"))
    assert not restored.policy.trust.distrusted and receive(restored, BAD, 1e-3) == pytest.approx(1.0, abs=0.3)


def test_malformed_peer_record_is_refused(attacked: Trainer) -> None:
    with pytest.raises(DataError, match="another version"):
        restarted(attacked, lambda counters: counters["policy"]["trust"]["peers"][0][1].update(strikes="many"))


def test_infinite_update_does_not_break_checkpoints(attacked: Trainer) -> None:
    """JSON has no infinity, and a checkpoint's metadata is strict JSON."""
    levels = np.ones((1, BLOCK), np.int8)
    scales = np.full(1, np.inf, np.float32)
    attacked.policy.accepted_share(Update(BAD, np.zeros(1, np.int32), levels, scales, np.inf))
    assert restarted(attacked).policy.trust.distrusted == {BAD}


def test_restarted_member_accepts_updates_from_distant_peers() -> None:
    """After a restart, a member is far behind all of its peers.

    It must not reject them as outliers because of that distance.
    """
    trainer = make_trainer(is_own=True)
    for peer in HONEST:
        receive(trainer, peer, 1e-3)
    restored = restarted(trainer, is_own=True)
    assert restored.policy.outliers.peak == trainer.policy.outliers.peak > 0
    assert receive(trainer, HONEST[0], 0.1) < 0.1, "without a restart, a single distant peer is an outlier"
    assert receive(restored, HONEST[0], 0.1) == pytest.approx(1.0, abs=0.3)


def test_a_restart_remembers_the_heterogeneity() -> None:
    trainer = make_trainer(is_own=True)
    for _ in range(40):
        trainer.step()
        receive(trainer, HONEST[0], 0.1)
    assert trainer.policy.is_non_iid and restarted(trainer, is_own=True).policy.is_non_iid
