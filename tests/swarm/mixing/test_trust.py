"""Tests that `Trust` accepts honest peers' updates, and progressively rejects harmful ones.

A peer is identified by its *key*. A *trial* measures the loss on the common samples with and without an update. A peer
is *persistent* if its updates keep pointing in the same direction. The *baseline* is the median behaviour of the
longest-known peers.
"""

from dataclasses import dataclass, field

import numpy as np
import pytest

import gossip
from gossip.kernels.blocks import BLOCK
from gossip.sim.workloads import WORKLOADS
from gossip.swarm.mixing.config import TrustConfig
from gossip.swarm.mixing.trust import Trust
from gossip.swarm.mixing.update import Update

BLOCKS = 8
HONEST = tuple(f"honest {number}".encode() for number in range(5))
BAD = b"bad"
CONFIG = TrustConfig()


def make_trust(loss=None, gradient=None, statistics=()) -> Trust:
    """Return a `Trust` that uses `loss` and `gradient` as its functions of the common samples, if given."""
    trust = Trust(CONFIG, statistics)
    if loss is not None:
        trust.use_common_samples(loss, gradient)
    return trust


def make_update(peer: bytes, change: np.ndarray) -> Update:
    """Quantise `change`, float32[n, BLOCK], into an update of the first n blocks."""
    scales = (np.abs(change).max(axis=1) / 127).astype(np.float32)
    levels = np.rint(change / scales[:, None]).astype(np.int8)
    return Update(peer, np.arange(len(scales), dtype=np.int32), levels, scales, float(np.sqrt(np.mean(change**2))))


@dataclass
class Quadratic:
    """A model with the loss 1 + |x|^2, which starts at |x| = 1."""

    rng: np.random.Generator = field(default_factory=lambda: np.random.default_rng(1))

    def __post_init__(self) -> None:
        self.x = self.rng.normal(size=BLOCKS * BLOCK).astype(np.float32)
        self.x /= np.linalg.norm(self.x)
        self.trust = make_trust(self.loss)

    def loss(self, samples: int = 0) -> float:
        return 1.0 + float(np.dot(self.x, self.x))

    def update(self, peer: bytes, norm: float, bias: float = 0.0) -> Update:
        """Return an update of the whole model: noise of this norm, plus `bias` times x. A positive bias is harmful."""
        noise = self.rng.normal(size=self.x.size).astype(np.float32)
        change = noise * np.float32(norm / np.linalg.norm(noise)) + np.float32(bias) * self.x
        return make_update(peer, change.reshape(BLOCKS, BLOCK))

    def receive(self, update: Update) -> float:
        """Apply the part of an update that `Trust` accepts, and return the accepted fraction."""
        share = self.trust.accepted_share(update)
        scaled_update = update._replace(scales=np.float32(share) * update.scales)
        scaled_update.add_to(self.x)
        return share if share and self.trust.accepts(scaled_update, self.x) else 0.0


def test_honest_updates_are_accepted_as_their_norm_grows() -> None:
    model = Quadratic()
    for norm in np.geomspace(0.001, 0.02, 60):
        assert model.receive(model.update(HONEST[model.rng.integers(5)], float(norm))) == 1.0
    assert not model.trust.distrusted and not model.trust.reverted


def test_large_update_is_reverted_only_if_it_raises_the_loss() -> None:
    model = Quadratic()
    for peer in HONEST:
        model.receive(model.update(peer, 0.01))
    assert model.receive(model.update(BAD, 0.1)) == 1.0, "a large but harmless update must be accepted"
    before = model.x.copy()
    assert model.receive(model.update(BAD, 0.01, bias=2.0)) == 0.0
    np.testing.assert_allclose(model.x, before, atol=1e-6)
    shares = [model.receive(model.update(BAD, 0.01)) for _ in range(CONFIG.probation + 1)]
    assert shares == [0.0] * CONFIG.probation + [1.0]


def with_long_record_of_large_updates() -> Quadratic:
    """Return a model to which BAD has sent 400 harmless updates of five times the usual norm."""
    model = Quadratic()
    for _ in range(400):
        for peer in (*HONEST, BAD):
            assert model.receive(model.update(peer, 0.01 if peer == BAD else 0.002)) == 1.0
    return model


def test_good_record_earns_spot_checks() -> None:
    assert 15 < with_long_record_of_large_updates().trust.trials < 45, "about the root of twice the updates"


def test_good_record_does_not_excuse_a_larger_update() -> None:
    model = with_long_record_of_large_updates()
    assert model.receive(model.update(BAD, 0.01, bias=0.3)) == 0.0
    trials = model.trust.trials
    for _ in range(CONFIG.probation + 1):
        model.receive(model.update(BAD, 0.01))
    assert model.trust.trials > trials, "after a failed trial, its updates are tested again"


def test_an_update_after_which_our_own_loss_jumps_is_reverted() -> None:
    """The harmful update has an ordinary norm, so it is accepted at first."""
    model = Quadratic()
    for _ in range(20):
        model.receive(model.update(HONEST[model.rng.integers(5)], 0.3))
        assert not model.trust.on_own_loss(model.loss() + model.rng.normal(scale=0.05), model.x)
    before = model.x.copy()
    assert model.receive(model.update(BAD, 0.0, bias=0.3)) == 1.0
    model.receive(model.update(HONEST[0], 0.001))
    assert model.trust.on_own_loss(model.loss() + 1.0, model.x)
    np.testing.assert_allclose(model.x, before, atol=0.01)
    assert model.trust.reverted == 1


@pytest.mark.parametrize(("loss", "reported"), [(0.2, set()), (0.02, {BAD})])
def test_steadily_harmful_peer_loses_trust(loss: float, reported: set[bytes]) -> None:
    """The peer is reported only if its harm is large relative to the loss.

    Otherwise honest members that have just joined, and still lag behind, would be reported too.
    """
    model = Quadratic()
    shares = []
    for _ in range(60):
        model.trust.on_gradient(2 * model.x, loss)
        for peer in HONEST:
            assert model.receive(model.update(peer, 0.05)) > 0.5
        shares.append(model.receive(model.update(BAD, 0.05, bias=0.01)))
    assert shares[0] == 1.0 and max(shares[-20:]) < 0.2
    assert model.trust.distrusted == reported


@pytest.mark.parametrize(("statistics", "is_fully_accepted"), [((slice(10, 20),), True), ((), False)])
def test_running_statistics_do_not_affect_trust(statistics: tuple[slice, ...], is_fully_accepted: bool) -> None:
    """Running statistics have no true gradient: their gradient entries hold running minus batch statistics.

    An honest peer's updates may correlate with these entries for a long time, which must not count as harm.
    """
    model = Quadratic()
    model.trust = make_trust(lambda samples: 1.0, statistics=statistics)
    gradient = model.x.copy()
    gradient[10:20] = 1.0
    model.trust.on_gradient(gradient, 0.1)
    for _ in range(30):
        for peer in HONEST:
            model.trust.accepted_share(model.update(peer, 0.05))
        change = model.update(BAD, 0.05).change
        change[0, 10:20] = 0.01
        share = model.trust.accepted_share(make_update(BAD, change))
    assert share == (1.0 if is_fully_accepted else 0.0)


@pytest.mark.parametrize("others", range(CONFIG.peers_min - 1))
def test_small_swarm_rejects_only_gross_harm(others: int) -> None:
    """With few peers, as at every node's start, a peer with non-IID data cannot be told from a harmful one."""
    model = Quadratic()
    for peer in HONEST[:others]:
        model.receive(model.update(peer, 0.01))
    assert model.receive(model.update(BAD, 0.01, bias=0.2)) == 1.0
    assert model.receive(model.update(BAD, 0.01, bias=2.0)) == 0.0


@pytest.mark.parametrize(("bias", "share"), [(0.02, 0.0), (-0.02, 1.0)], ids=["malicious", "unusual data"])
def test_persistent_peer_is_accepted_only_if_it_lowers_the_loss(bias: float, share: float) -> None:
    """The decision needs a fresh gradient, since the stored gradient is stale. Here the stored gradient is noise."""
    model = Quadratic()
    model.trust = make_trust(model.loss, lambda: 2 * model.x)
    model.trust.on_gradient(model.update(BAD, 1.0).change.ravel(), 1.0)
    for _ in range(30):
        assert all(model.receive(model.update(peer, 0.02)) > 0.5 for peer in HONEST)
        accepted_share = model.receive(model.update(BAD, 0.02, bias))
    assert accepted_share == share
    assert model.trust.checks < 15, "fresh gradients must be rare, since each takes as long as a training step"


@pytest.mark.parametrize(("norm", "is_fully_accepted"), [(0.02, True), (0.05, False)])
def test_persistent_peer_that_hardly_changes_the_loss_is_accepted(norm: float, is_fully_accepted: bool) -> None:
    """Honest members behave like this once a small model has converged. Large updates are not exempt."""
    model = Quadratic()
    model.trust = make_trust(model.loss, lambda: 2 * model.x)
    for _ in range(30):
        model.trust.on_gradient(2 * model.x, 2.0)
        assert all(model.receive(model.update(peer, 0.02)) == 1.0 for peer in HONEST)
        accepted_share = model.receive(model.update(BAD, norm, 0.01))
    assert accepted_share == (1.0 if is_fully_accepted else 0.0)


def test_peer_that_turns_harmful_soon_loses_trust() -> None:
    """A long history of good updates must not protect a peer that starts to do harm."""
    model = Quadratic()
    model.trust = make_trust(model.loss, lambda: 2 * model.x)
    shares = []
    for bias in [0.0] * 60 + [0.01] * 30:
        model.trust.on_gradient(2 * model.x, 0.1)
        for peer in model.rng.permutation(5)[: model.rng.integers(3, 6)]:
            model.receive(model.update(HONEST[peer], 0.02))
        shares.append(model.receive(model.update(BAD, 0.02, bias)))
    assert min(shares[:60]) == 1.0 and max(shares[75:]) == 0.0


def test_a_trial_leaves_a_harmless_update_as_it_was_bit_for_bit() -> None:
    model = Quadratic()
    for peer in HONEST:
        model.receive(model.update(peer, 0.01))
    before = model.x.copy()
    trials = model.trust.trials
    update = model.update(BAD, 0.035)
    assert model.receive(update) == 1.0 and model.trust.trials == trials + 1
    assert np.array_equal(model.x, before + update.change.ravel())


@pytest.mark.parametrize(("blocks", "share"), [(BLOCKS, 0.0), (1, 1.0)])
def test_suspect_peer_gets_a_trial_when_its_update_covers_the_model(blocks: int, share: float) -> None:
    """Updates cover the whole model in the averaging at the end of a run.

    Without a trial of these updates, two members with wrong labels cost three points of accuracy.
    """
    model = Quadratic()
    direction = model.x.copy()
    threshold = [np.inf]
    model.trust = make_trust(lambda samples: 1.0 + float(model.x @ direction > threshold[0]), lambda: -direction)
    model.trust.on_gradient(model.update(BAD, 1.0).change.ravel(), 0.01)
    for _ in range(30):
        for peer in HONEST:
            model.receive(model.update(peer, 0.02))
        accepted_share = model.receive(model.update(BAD, 0.02, 0.02))
    assert accepted_share == 1.0
    threshold[0] = model.x @ direction + 1e-3
    model.trust.is_training = False
    assert model.receive(make_update(BAD, model.update(BAD, 0.02, 0.02).change[:blocks])) == share


def test_new_keys_do_not_shift_the_baseline() -> None:
    """An attacker's twenty new keys outnumber seven old peers, but must not make its large updates seem normal."""
    model = Quadratic()
    old_peers = (*HONEST, b"sixth", b"seventh")
    for _ in range(3):
        assert all(model.receive(model.update(peer, 0.01)) == 1.0 for peer in old_peers)
        assert all(model.receive(model.update(bytes([key]), 1.0)) < 0.05 for key in range(20))


def test_first_updates_of_a_new_key_get_a_trial() -> None:
    """Otherwise an ignored peer could return under another key, with harmful updates of ordinary norm."""
    model = Quadratic()
    start = model.x.copy()
    for number in range(CONFIG.memory * CONFIG.peers_min):
        model.receive(model.update(HONEST[number % 5], 0.1))
        model.x[:] = start
    assert model.receive(model.update(BAD, 0.0, bias=0.1)) == 0.0
    assert model.receive(model.update(b"newcomer", 0.1)) == 1.0


def test_a_record_of_version_0_4_0_is_restored() -> None:
    """That version stored one more field, `is_proven`."""
    record = {"on_trial": 1, "seen_at": 7, "length": 0.5, "is_suspect": True, "updates": 30, "effect": 0.1}
    record |= {"variance": 0.2, "share": 0.3, "strikes": 4, "ignored": 32, "direction": None}
    record |= {name: {"prior": 0, "value": 0.4, "count": 9} for name in ("persistence", "uphill", "checked")}
    trust = make_trust()
    trust.restore({"updates": 900, "peers": [[BAD.hex(), record | {"is_proven": False}]]})
    record |= {"passed": 0, "passed_ratio": 0.0, "passed_checks": 0}
    assert trust.state() == {"updates": 900, "peers": [[BAD.hex(), record]]} and trust.distrusted == {BAD}


def test_running_statistics_that_lag_behind_do_not_count_as_harm() -> None:
    """Statistics are stale after averaging two models, which would make honest nodes reject each other."""
    layers = ["conv 4 3x3", "batchnorm", "relu", "dense classes"]
    spec = {"data": {"recipe": "glyphs"}, "model": {"layers": layers}, "train": {"samples": 1_000}}
    workload = WORKLOADS["real"](gossip.experiment(spec))
    trainer = workload._build_trainer(0, 0, workload.dataset)
    loss = trainer.common.loss(trainer.x, 32, 128)
    for means, _ in trainer.model.running_variances:
        trainer.x[means] -= 50.0
    x_before = trainer.x.copy()
    assert trainer.common.loss(trainer.x, 32, 128) == pytest.approx(loss, rel=1e-3)
    assert np.array_equal(trainer.x, x_before)
