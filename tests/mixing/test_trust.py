"""What peers may do to a model, told by what they have done: honest ones everything, harmful ones less and less."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import pytest

import gossip
from gossip.kernels.blocks import BLOCK
from gossip.mixing.mixer import Mixer
from gossip.mixing.peer_stats import COMPARED, Move
from gossip.mixing.trust import GLANCE, GLANCED_FOR, IGNORED, LONGEST, NEW_AFTER, PROVEN_EVERY, Trust
from gossip.sim.workloads import WORKLOADS

BLOCKS = 8
HONEST = tuple(f"honest {number}".encode() for number in range(5))
BAD = b"bad"


def move_of(peer: bytes, change: np.ndarray) -> Move:
    """Of the first blocks. change: float32[n, BLOCK], which is rounded to levels."""
    by = (np.abs(change).max(axis=1) / 127).astype(np.float32)
    levels = np.rint(change / by[:, None]).astype(np.int8)
    return Move(peer, np.arange(len(by), dtype=np.int32), levels, by, float(np.sqrt(np.mean(change**2))))


@dataclass
class Bowl:
    """A loss that is lowest at 0: 1 + |x|^2, of a model that begins at a distance of 1."""

    draw: np.random.Generator = field(default_factory=lambda: np.random.default_rng(1))

    def __post_init__(self) -> None:
        self.x = self.draw.normal(size=BLOCKS * BLOCK).astype(np.float32)
        self.x /= np.linalg.norm(self.x)
        self.trust = Trust(self.loss)

    def loss(self, samples: int = 0) -> float:
        return 1.0 + float(np.dot(self.x, self.x))

    def move(self, peer: bytes, length: float, way: float = 0.0) -> Move:
        """Noise of this length over the whole model, and `way` times x."""
        noise = self.draw.normal(size=self.x.size).astype(np.float32)
        change = noise * np.float32(length / np.linalg.norm(noise)) + np.float32(way) * self.x
        return move_of(peer, change.reshape(BLOCKS, BLOCK))

    def let(self, move: Move) -> float:
        """Make a move as a mixer does, but for rounding; the share of it that is left."""
        share = self.trust.share_of(move)
        kept = move._replace(by=np.float32(share) * move.by)
        kept.add_to(self.x)
        return share if share and self.trust.accepts(kept, self.x) else 0.0


def test_honest_peers_are_followed_however_the_length_of_their_moves_changes() -> None:
    bowl = Bowl()
    for length in np.geomspace(0.001, 0.02, 60):
        assert bowl.let(bowl.move(HONEST[bowl.draw.integers(5)], float(length))) == 1.0
    assert not bowl.trust.distrusted and not bowl.trust.taken_back


def test_a_long_move_is_tried_and_taken_back_if_it_harms() -> None:
    bowl = Bowl()
    for peer in HONEST:
        bowl.let(bowl.move(peer, 0.01))
    assert bowl.let(bowl.move(BAD, 0.1)) == 1.0, "it does no harm"
    before = bowl.x.copy()
    assert bowl.let(bowl.move(BAD, 0.01, way=2.0)) == 0.0
    np.testing.assert_allclose(bowl.x, before, atol=1e-6)
    assert [bowl.let(bowl.move(BAD, 0.01)) for _ in range(IGNORED + 1)] == [0.0] * IGNORED + [1.0]


def test_without_common_samples_a_long_move_is_cut() -> None:
    bowl = Bowl()
    bowl.trust = Trust()
    for peer in HONEST:
        bowl.let(bowl.move(peer, 0.01))
    assert bowl.let(bowl.move(BAD, 0.1)) == pytest.approx(LONGEST / 10)
    for peer in HONEST[:3]:
        bowl.let(bowl.move(peer, 0.1))
    assert bowl.let(bowl.move(BAD, 0.1)) == 1.0, "most say that we are far away, so we are"


def test_running_statistics_do_not_make_a_move_long() -> None:
    """With unlike data they were 95 % of the moves that were cut, and the weights beside them were cut too."""
    bowl = Bowl()
    bowl.trust = Trust(statistics=(slice(0, BLOCK),))
    for peer in HONEST:
        bowl.let(bowl.move(peer, 0.01))
    for length, share in ((0.01, 1.0), (0.1, LONGEST / 10)):
        change = bowl.move(BAD, length).change
        change[0] = 1.0
        assert bowl.let(move_of(BAD, change)) == pytest.approx(share, rel=0.05)
    assert bowl.let(move_of(BAD, change[:1])) == 1.0


def test_a_move_after_which_our_own_loss_jumps_is_taken_back() -> None:
    """One that is as long as any other, and too clever for the first look."""
    bowl = Bowl()
    for _ in range(20):
        bowl.let(bowl.move(HONEST[bowl.draw.integers(5)], 0.3))
        assert not bowl.trust.on_own_loss(bowl.loss() + bowl.draw.normal(scale=0.05), bowl.x)
    before = bowl.x.copy()
    assert bowl.let(bowl.move(BAD, 0.0, way=0.3)) == 1.0
    bowl.let(bowl.move(HONEST[0], 0.001))
    assert bowl.trust.on_own_loss(bowl.loss() + 1.0, bowl.x)
    np.testing.assert_allclose(bowl.x, before, atol=0.01)
    assert bowl.trust.taken_back == 1


@pytest.mark.parametrize(("loss", "named"), [(0.2, set()), (0.02, {BAD})])
def test_who_always_harms_a_little_is_followed_no_more(loss: float, named: set[bytes]) -> None:
    """It is named only where that is much, beside the loss: honest members that had just joined were named."""
    bowl = Bowl()
    shares = []
    for _ in range(60):
        bowl.trust.on_slope(2 * bowl.x, loss)
        for peer in HONEST:
            assert bowl.let(bowl.move(peer, 0.05)) > 0.5
        shares.append(bowl.let(bowl.move(BAD, 0.05, way=0.01)))
    assert shares[0] == 1.0 and max(shares[-20:]) < 0.2
    assert bowl.trust.distrusted == named


@pytest.mark.parametrize(("statistics", "is_followed"), [((slice(10, 20),), True), ((), False)])
def test_running_statistics_say_nothing_of_a_peer(statistics: tuple[slice, ...], is_followed: bool) -> None:
    """Their gradient is a difference from the batch's, and an honest peer's may lie on one side of ours for long."""
    bowl = Bowl()
    bowl.trust = Trust(lambda samples: 1.0, statistics=statistics)
    gradient = bowl.x.copy()
    gradient[10:20] = 1.0
    bowl.trust.on_slope(gradient, 0.1)
    for _ in range(30):
        for peer in HONEST:
            bowl.trust.share_of(bowl.move(peer, 0.05))
        change = bowl.move(BAD, 0.05).change
        change[0, 10:20] = 0.01
        share = bowl.trust.share_of(move_of(BAD, change))
    assert share == is_followed


@pytest.mark.parametrize("others", range(COMPARED - 1))
def test_a_few_members_put_up_with_all_but_gross_harm(others: int) -> None:
    """Among so few, one with unlike data looks like one that does harm. Every node has so few at first."""
    bowl = Bowl()
    for peer in HONEST[:others]:
        bowl.let(bowl.move(peer, 0.01))
    assert bowl.let(bowl.move(BAD, 0.01, way=0.2)) == 1.0
    assert bowl.let(bowl.move(BAD, 0.01, way=2.0)) == 0.0


def test_the_answer_says_what_was_left_of_a_move() -> None:
    """So both sides move by the same, and the sum of their models stays what it was."""
    draw = np.random.default_rng(2)
    x = draw.normal(size=BLOCKS * BLOCK).astype(np.float32)
    models = [x.copy(), x + np.float32(0.01) * draw.normal(size=x.size).astype(np.float32)]
    mixers = [Mixer(model) for model in models]
    mixers[1].trust = Trust()
    for peer in HONEST:
        mixers[1].trust.share_of(move_of(peer, np.full((1, BLOCK), 1e-4, np.float32)))
    total, gap = models[0] + models[1], np.linalg.norm(models[0] - models[1])
    models[0] += np.float32(0.01)
    total += np.float32(0.01)
    offer = mixers[0].offer(models[0], 1.0, skip_in_flight=False)
    assert offer is not None
    before = models[1].copy()
    answer, _ = mixers[1].respond(models[1], offer, peer=BAD)
    mixers[0].apply(models[0], offer.offered, answer)
    moved = np.sqrt(np.mean((models[1] - before) ** 2))
    assert 0 < moved < 0.2 * gap / np.sqrt(x.size)
    np.testing.assert_allclose(models[0] + models[1], total, atol=1e-5)


@pytest.mark.parametrize(("way", "share"), [(0.02, 0.0), (-0.02, 1.0)], ids=["an aim of its own", "unusual data"])
def test_who_insists_is_followed_only_if_that_helps(way: float, share: float) -> None:
    """The gradient that we have anyway is too old to tell: here it is noise."""
    bowl = Bowl()
    bowl.trust = Trust(bowl.loss, lambda: 2 * bowl.x)
    bowl.trust.on_slope(bowl.move(BAD, 1.0).change.ravel(), 1.0)
    for _ in range(30):
        assert all(bowl.let(bowl.move(peer, 0.02)) > 0.5 for peer in HONEST)
        found = bowl.let(bowl.move(BAD, 0.02, way))
    assert found == share
    assert bowl.trust.checks < 15, "each costs a step"


@pytest.mark.parametrize(("length", "is_followed"), [(0.02, True), (0.05, False)])
def test_who_insists_on_what_hardly_changes_the_loss_is_followed(length: float, is_followed: bool) -> None:
    """As honest members do once a small model has come to rest: unless this one pulls hard."""
    bowl = Bowl()
    bowl.trust = Trust(bowl.loss, lambda: 2 * bowl.x)
    for _ in range(30):
        bowl.trust.on_slope(2 * bowl.x, 2.0)
        assert all(bowl.let(bowl.move(peer, 0.02)) == 1.0 for peer in HONEST)
        found = bowl.let(bowl.move(BAD, length, 0.01))
    assert found == is_followed


def test_a_peer_that_was_honest_for_long_is_soon_found_out() -> None:
    """Although only some of its moves are judged by then."""
    bowl = Bowl()
    bowl.trust = Trust(bowl.loss, lambda: 2 * bowl.x)
    shares = []
    for way in [0.0] * 60 + [0.01] * 30:
        bowl.trust.on_slope(2 * bowl.x, 0.1)
        for peer in bowl.draw.permutation(5)[: bowl.draw.integers(3, 6)]:
            bowl.let(bowl.move(HONEST[peer], 0.02))
        shares.append(bowl.let(bowl.move(BAD, 0.02, way)))
    assert min(shares[:60]) == 1.0 and max(shares[60 + 5 * PROVEN_EVERY :]) == 0.0


def test_an_early_long_move_costs_a_glance() -> None:
    bowl, asked = Bowl(), []
    bowl.trust = Trust(lambda samples: asked.append(samples) or bowl.loss())
    for peer in HONEST:
        bowl.let(bowl.move(peer, 0.01))
    before = bowl.x.copy()
    move = bowl.move(BAD, 0.035)
    assert bowl.let(move) == 1.0
    assert set(asked) == {GLANCE}
    assert np.array_equal(bowl.x, before + move.change.ravel())


def test_a_move_that_only_a_few_samples_like_is_taken_back() -> None:
    bowl = Bowl()
    bowl.trust = Trust(lambda samples: 1 / bowl.loss() if samples == GLANCE else bowl.loss())
    for peer in HONEST * (GLANCED_FOR // len(HONEST)):
        bowl.let(bowl.move(peer, 0.01))
    assert bowl.let(bowl.move(BAD, 0.01, way=0.2)) == 0.0


@pytest.mark.parametrize(("blocks", "share"), [(BLOCKS, 0.0), (1, 1.0)])
def test_a_wide_move_of_a_peer_in_doubt_is_tried_whatever_the_gradient_says(blocks: int, share: float) -> None:
    """In the final averaging, two members with wrong labels took three points that way."""
    bowl = Bowl()
    way, edge = bowl.x.copy(), [np.inf]
    bowl.trust = Trust(lambda samples: 1.0 + float(bowl.x @ way > edge[0]), lambda: -way)
    bowl.trust.on_slope(bowl.move(BAD, 1.0).change.ravel(), 0.01)
    for _ in range(30):
        for peer in HONEST:
            bowl.let(bowl.move(peer, 0.02))
        found = bowl.let(bowl.move(BAD, 0.02, 0.02))
    assert found == 1.0
    edge[0] = bowl.x @ way + 1e-3
    assert bowl.let(move_of(BAD, bowl.move(BAD, 0.02, 0.02).change[:blocks])) == share


def test_new_keys_have_no_say_in_what_is_usual() -> None:
    """Twenty of them beside seven old peers would make their long moves the usual ones."""
    bowl, old = Bowl(), (*HONEST, b"sixth", b"seventh")
    bowl.trust = Trust()
    for _ in range(3):
        assert all(bowl.let(bowl.move(peer, 0.01)) == 1.0 for peer in old)
        assert all(bowl.let(bowl.move(bytes([key]), 1.0)) < 0.05 for key in range(20))


def test_the_first_moves_of_a_new_key_are_tried() -> None:
    """Else whoever is ignored would come back under another key, with moves of the usual length."""
    bowl = Bowl()
    start = bowl.x.copy()
    for number in range(NEW_AFTER):
        bowl.let(bowl.move(HONEST[number % 5], 0.1))
        bowl.x[:] = start
    assert bowl.let(bowl.move(BAD, 0.0, way=0.1)) == 0.0
    assert bowl.let(bowl.move(b"newcomer", 0.1)) == 1.0


def test_running_statistics_that_lag_behind_do_not_count_as_harm() -> None:
    """They fit no average of two models. Two honest nodes refused each other for it, and their mean only guessed."""
    layers = ["conv 4 3x3", "batchnorm", "relu", "dense classes"]
    spec = {"data": {"recipe": "glyphs"}, "model": {"layers": layers}, "train": {"samples": 1_000}}
    workload = WORKLOADS["real"](gossip.experiment(spec))
    trainer = workload._trainer(0, 0, workload.dataset)
    loss = trainer.common.loss(trainer.x, 32)
    for means, _ in trainer.model.running_variances:
        trainer.x[means] -= 50.0
    moved = trainer.x.copy()
    assert trainer.common.loss(trainer.x, 32) == pytest.approx(loss, rel=1e-3)
    assert np.array_equal(trainer.x, moved)
