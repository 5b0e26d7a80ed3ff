"""Test helpers that average models between members in one process, on any parameter store.

The helpers encode and decode every message, as if it crossed a network.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from gossip.codec.answer import Answer
from gossip.codec.offer import Offer
from gossip.kernels.blocks import BLOCK
from gossip.sim.array_model import ArrayModel
from gossip.swarm.mixing.array_store import ArrayStore, ExternalOptimizerState
from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.mixing.device_store import DeviceStore
from gossip.swarm.mixing.replica import Exchanged, Outgoing, Replica, exchange
from gossip.swarm.mixing.second_moments import SecondMoments, lower_bound_factor
from gossip.swarm.mixing.statistics import MixStatistics
from gossip.swarm.mixing.store import ParameterStore

BLOCKS = 12
DIM = BLOCKS * BLOCK
BETAS = (0.9, 0.999)
STEPS = 50


class Adam(NamedTuple):
    """Adam's first and second moments after STEPS steps, as flat float32 vectors."""

    means: np.ndarray
    squares: np.ndarray

    @classmethod
    def of(cls, seed: int, sizes: np.ndarray) -> Adam:
        """Accumulate moments from random gradients. `sizes` holds the gradient scale of each parameter."""
        rng = np.random.default_rng(seed)
        means, squares = np.zeros((2, sizes.size), np.float32)
        for gradient in (sizes * rng.normal(0.3, 1.0, (STEPS, sizes.size))).astype(np.float32):
            means += (1 - BETAS[0]) * (gradient - means)
            squares += (1 - BETAS[1]) * (gradient**2 - squares)
        return cls(means, squares)

    def step_lengths(self) -> np.ndarray:
        """Return the size of each parameter's next step, as a multiple of the learning rate."""
        return np.abs(self.means / (1 - BETAS[0] ** STEPS)) / np.sqrt(self.squares / (1 - BETAS[1] ** STEPS))


# Creates a store from a model, a seed and Adam's moments. The store shares memory with these arrays, so a test can read
# and modify them directly.
NewStore = Callable[[np.ndarray, int, Adam | None], ParameterStore]


def array_store(x: np.ndarray, seed: int, adam: Adam | None) -> ArrayStore:
    optimizer = ExternalOptimizerState(squares=adam and adam.squares)
    if adam:
        optimizer.second_moments = SecondMoments(adam.squares, adam.means, lower_bound_factor(BETAS, STEPS))
    return ArrayStore(x, optimizer)


def device_store(x: np.ndarray, seed: int, adam: Adam | None) -> DeviceStore:
    return DeviceStore(ArrayModel(x, adam and adam.squares), seed)


class Member:
    """A model and the `Replica` that runs its exchanges. `x` is flat, and `rows` views it with one block per row."""

    def __init__(
        self,
        new_store: NewStore,
        start: np.ndarray,
        seed: int = 0,
        adam: Adam | None = None,
        config: PolicyConfig = DEFAULT_POLICY,
    ) -> None:
        self.x = start.astype(np.float32)
        self.adam = adam
        self.rows = self.x.reshape(-1, BLOCK)
        self.replica: Any = Replica(new_store(self.x, seed, adam), seed, config)
        # The keys share their four low bits, to catch code that tells peers apart by these bits alone.
        self.key = bytes([16 * seed % 256]) * 32
        self._rng = np.random.default_rng([1, seed])

    @property
    def ranges(self) -> np.ndarray:
        return self.replica.coder.ranges

    def step(self, rms: float) -> None:
        """Move every value by a normally distributed amount."""
        self.x += self._rng.normal(0, rms, self.x.size).astype(np.float32)

    def sign_step(self, size: float) -> None:
        """Move every value up or down by `size`, as Adam's first step does.

        Unlike `step`, this produces no unusually large values that a peer could fail to decode.
        """
        self.x += self._rng.choice(np.float32([-size, size]), self.x.size)

    def offer(self, fraction: float = 1.0, exchange_id: int = 1, **options: Any) -> Offer | None:
        offer = self.replica.offer(exchange_id, fraction, **options)
        return offer and offer.part

    def respond(self, offer: Offer | None, peer: bytes = b"?", **options: Any) -> tuple[Answer, MixStatistics]:
        body = self.replica.encode_offer(Outgoing(offer)).body
        answer, result = self.replica.respond(self.replica.decode_offer(body), peer, **options)
        return answer.part, result

    def apply(self, answer: Answer, exchange_id: int = 1, peer: bytes = b"?") -> MixStatistics:
        body = self.replica.encode_answer(Outgoing(answer)).body
        return self.replica.apply(exchange_id, self.replica.decode_answer(exchange_id, body), peer)

    def exchange_with(self, other: Member, fraction: float = 1.0, **options: Any) -> Exchanged:
        result = exchange(self.replica, other.replica, fraction, (self.key, other.key), **options)
        assert result is not None
        return result


def pair(
    new_store: NewStore,
    seed: int = 0,
    movement: float = 0.01,
    other_store: NewStore | None = None,
    blocks: int = BLOCKS,
) -> tuple[Member, Member]:
    """Return two members that have each made a `sign_step` from the same start."""
    start = np.random.default_rng(seed).normal(size=blocks * BLOCK)
    members = Member(new_store, start, 2 * seed), Member(other_store or new_store, start, 2 * seed + 1)
    for member in members:
        member.sign_step(movement)
    return members


def total(*members: Member) -> np.ndarray:
    """Return the sum of the members' models, in float64."""
    return np.sum([member.x for member in members], 0, np.float64)
