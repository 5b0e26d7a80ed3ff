"""An exchange of blocks between two vectors: the package's mixer and codec, without projections, defence or network."""

from time import thread_time
from typing import NamedTuple, Self

import numpy as np

from gossip.codec.answer import decode_answer, encode_answer
from gossip.codec.offer import decode_offer, encode_offer
from gossip.kernels.blocks import BLOCK
from gossip.mixing.mixer import Mixer
from gossip.training.trainer import Trainer


class Side(NamedTuple):
    """One of the two. x, momentum: float32[blocks * BLOCK], changed in place. Momentum is averaged too, if given."""

    x: np.ndarray
    mixer: Mixer
    momentum: np.ndarray | None = None

    @classmethod
    def of(cls, trainer: Trainer, seed: int, with_momentum: bool = False) -> Self:
        mixer = Mixer(trainer.x, seed, trainer.replica.frozen)
        return cls(trainer.x, mixer, trainer.optimizer.momentum if with_momentum else None)


class Cost(NamedTuple):
    """bytes: of both messages. Seconds are CPU time, from the arrays to the bytes and back."""

    blocks: int
    bytes: int
    asking_s: float
    answering_s: float


def exchange(i: Side, j: Side, share: float) -> Cost:
    """i offers this share of its blocks to j, and both move."""
    began = thread_time()
    request = i.mixer.offer(i.x, share, True, i.momentum)
    offer = encode_offer(request, i.mixer.n_blocks).body
    offered = thread_time()
    answer, _ = j.mixer.respond(j.x, decode_offer(offer, j.mixer.n_blocks), j.momentum)
    reply = encode_answer(answer).body
    answering_s = thread_time() - offered
    i.mixer.apply(i.x, request.offered, decode_answer(reply, request.offered), i.momentum)
    return Cost(request.blocks.size, len(offer) + len(reply), thread_time() - began - answering_s, answering_s)


def random_sides(parameters: int) -> tuple[Side, Side]:
    """A layer's weights, and a peer's after some steps of its own. Their difference has heavy tails."""
    rng = np.random.default_rng(1)
    x = 0.05 * rng.standard_normal(-(-parameters // BLOCK) * BLOCK, np.float32)
    y = x + (1e-3 * rng.standard_t(6, x.size)).astype(np.float32)
    return Side(x, Mixer(x, 1)), Side(y, Mixer(y, 2))
