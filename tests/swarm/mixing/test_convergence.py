"""Tests that four members that train on different losses and average their models converge to the joint optimum.

Most tests use only `ArrayStore`, the faster of the two parameter stores.
"""

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.statistics import MixStatistics
from tests.swarm.mixing.members import BLOCKS, DIM, Member, NewStore, array_store, device_store
from tests.swarm.mixing.test_replica import max_weight_with_malicious_peer


class Swarm:
    """Each member has its own noisy quadratic loss. The optimum of their sum is the mean of their optima.

    Curvatures span two orders of magnitude from block to block, as do the layers of a network.
    """

    def __init__(self, new_store: NewStore, seed: int, answer_loss_rate: float = 0.0) -> None:
        self.rng = np.random.default_rng(seed)
        self.optima = self.rng.normal(size=(4, DIM))
        self.curvature = np.repeat(np.exp2(self.rng.uniform(-6, 0, BLOCKS)), BLOCK)
        self.members = [Member(new_store, np.zeros(DIM), number) for number in range(4)]
        self.answer_loss_rate = answer_loss_rate

    def train(self, steps: int, every: int, fraction: float, rate: float) -> list[MixStatistics]:
        """Train with a cosine learning-rate schedule, and return the statistics of each exchange.

        Each member exchanges `fraction` of its model with a random peer once in `every` steps.
        """
        history = []
        for step in range(steps):
            rate_now = rate * (1 + np.cos(np.pi * step / steps)) / 2
            for number, member in enumerate(self.members):
                noise = 0.3 * self.rng.standard_normal(DIM, np.float32)
                gradient = self.curvature * (member.x - self.optima[number] + noise)
                member.x -= (rate_now * gradient).astype(np.float32)
                if (step + number) % every == 0:
                    history.append(self.exchange(number, fraction))
        return history

    def exchange(self, number: int, fraction: float) -> MixStatistics:
        member = self.members[number]
        peer = self.members[self.rng.choice([n for n in range(4) if n != number])]
        answer, stats = peer.respond(member.offer(fraction), member.key)
        if self.rng.random() < self.answer_loss_rate:
            member.replica.forget(1)
        else:
            member.apply(answer, peer=peer.key)
        return stats

    def distance(self) -> float:
        """Return the largest rms distance between a member's model and the mean model."""
        mean = np.mean([member.x for member in self.members], 0)
        return max(float(np.sqrt(np.mean((member.x - mean) ** 2))) for member in self.members)

    def error(self) -> float:
        """Return the rms distance between the mean model and the joint optimum, weighted by curvature."""
        deviation = np.mean([member.x for member in self.members], 0) - self.optima.mean(0)
        return float(np.sqrt(np.mean(self.curvature * deviation**2) / self.curvature.mean()))


@pytest.mark.soak_except("array_store-1-4-0.25", "array_store-2-8-0.5", "array_store-3-8-1.0")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("new_store", "seed", "every", "fraction"),
    [(array_store, 1, 4, 0.25), (array_store, 2, 8, 0.5), (array_store, 3, 8, 1.0), (device_store, 1, 4, 0.25)],
)
def test_swarm_converges_to_the_optimum_of_all_data(
    new_store: NewStore, seed: int, every: int, fraction: float
) -> None:
    swarm = Swarm(new_store, seed)
    history = swarm.train(800, every, fraction, rate=0.1)
    optima_spread = float(np.sqrt(np.mean((swarm.optima - swarm.optima.mean(0)) ** 2)))
    second_half = history[len(history) // 2 :]
    failed_share = sum(s.failed for s in second_half) / sum(s.blocks for s in second_half)
    assert swarm.distance() < 0.04 * optima_spread
    assert swarm.error() < 0.1 * optima_spread
    assert failed_share < 0.15


@pytest.mark.slow
def test_swarm_converges_when_every_fifth_answer_is_lost() -> None:
    """If an answer is lost, only one of the two members moves.

    That adds noise to the mean model, but the members must still converge.
    """
    swarm = Swarm(array_store, seed=4, answer_loss_rate=0.2)
    swarm.train(800, every=4, fraction=0.5, rate=0.1)
    assert swarm.distance() < 0.03
    assert swarm.error() < 0.2


@pytest.mark.soak
def test_swarm_disagreement_falls_with_the_learning_rate() -> None:
    distances = []
    for rate in (0.1, 0.01):
        swarm = Swarm(array_store, seed=5)
        swarm.train(400, every=4, fraction=0.5, rate=0.1)
        for _ in range(100):
            for number, member in enumerate(swarm.members):
                member.x -= (rate * swarm.curvature * (member.x - swarm.optima[number])).astype(np.float32)
            for number in range(4):
                swarm.exchange(number, 0.5)
        distances.append(swarm.distance())
    assert distances[1] < 0.25 * distances[0]


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_malicious_peer_cannot_replace_a_block_in_a_long_run(seed: int) -> None:
    assert max_weight_with_malicious_peer(array_store, seed, rounds=600) < 2
