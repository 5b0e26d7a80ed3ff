"""One node's copy of the parameters, and its side of every exchange.

Remembers what each open exchange offered. Does not know the model, the data, sockets or clocks. Between two calls the
owner may train x in place. Only one thread changes a Replica, so nothing here locks; others may call `offered` and
`fragment`, which just read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.codec.fragment import Fragment, fragment_count
from gossip.codec.interface import AnyAnswer, AnyOffer, AnyOffered, Vector
from gossip.codec.partial_state import PartialState
from gossip.codec.projections import Tensor
from gossip.errors import InvariantError
from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.mixing.frozen import Frozen
from gossip.mixing.mixer import Mixer, MixStatistics
from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.projecting import Projecting
from gossip.mixing.running_variances import RunningVariances
from gossip.mixing.second_moments import SecondMoments
from gossip.protocol.interface.events import DonorLoss, DonorsCompared
from gossip.rule import Layout
from gossip.rule.low_rank import MODEL_MAX, Projections


class OptimizerState(Protocol):
    """An optimizer's state, as far as exchanges and joining nodes need it. Its arrays are as long as x."""

    updates: int  # steps since the arrays were all 0

    @property
    def arrays(self) -> dict[str, Vector]: ...
    @property
    def momentum(self) -> Vector | None:
        """The state that joining nodes are given; None if this optimizer has none."""

    @property
    def has_second_moments(self) -> bool: ...
    @property
    def second_moments(self) -> SecondMoments | None:
        """Adam's, which exchanges may average, but joining nodes are not given; None before the first step."""

    def on_foreign_x(self) -> None:
        """Part of x was loaded from another node: reset the state that it does not send."""


class Replica:
    """x: float32[n * BLOCK], the parameters, padded with zeros to whole blocks. Changed in place, never replaced."""

    def __init__(
        self,
        x: Vector,
        optimizer: OptimizerState,
        frozen: Frozen,
        *,
        seed: int,
        shares_momentum: bool,
        running_variances: Sequence[tuple[slice, slice]] = (),
        tensors: Sequence[Tensor] = (),
        buffers: Sequence[slice] = (),
        config: PolicyConfig = DEFAULT_POLICY,
    ) -> None:
        """Builds the mixer and its policy, for any trainer.

        seed: 0 to 2**64 - 1, for the random rounding of momentum. shares_momentum: exchanges may average it.
        running_variances: where x has the means and the variances of each batch normalisation. buffers: where it has
        other values that no optimizer trains. tensors: its arrays; without them, only blocks are exchanged.
        """
        self.x, self.frozen, self.rule, self.exchanged = x, frozen, config.rule, frozen.exchanged
        statistics = [span for both in running_variances for span in both]
        untrained, exchanged = [*statistics, *buffers, *frozen.spans], frozen.exchanged // BLOCK
        tensors = tensors if x.size <= MODEL_MAX else ()
        tensors = [each for each in tensors if not any(span.start <= each.start < span.stop for span in frozen.spans)]
        layout = Layout(
            x.size // BLOCK, untrained, tensors=tensors, exchanged=exchanged, is_adam=optimizer.has_second_moments
        )
        self.policy = ExchangePolicy(layout, config, statistics)
        self.mixer = Mixer(x, seed, frozen, self.policy, RunningVariances(running_variances), config.rule.codec)
        self._optimizer, self.shares_momentum = optimizer, shares_momentum
        self.fragments = fragment_count(self.mixer.n_blocks)  # that make up the state
        self._moments = partial(_moments_of, optimizer, shares_momentum)
        self.projecting = Projecting(x, self._moments, self.mixer, self.policy, seed)
        # What was loaded of another node's state, which is how a newcomer begins; None when nothing is being loaded.
        self._partial: PartialState | None = PartialState(self.mixer.n_blocks)
        # Our arrays, counters and optimizer steps, while a newer state is loaded over them.
        self._own_state: tuple[dict[str, NDArray[Any]], dict[str, float], int] | None = None
        self._offered: dict[int, AnyOffered] = {}  # by exchange id, until the answer is applied
        self._given_up: set[int] = set()  # ids in `_offered` whose answer is late

    @property
    def relative_distance(self) -> float:
        return self.mixer.relative_distance

    @property
    def failed_share(self) -> float:
        return self.mixer.counts.failed_share

    def arrays(self) -> dict[str, NDArray[Any]]:
        """The arrays that a checkpoint keeps, by name: not copies."""
        return {"x": self.x, **self._optimizer.arrays, **self.mixer.arrays()}

    def is_finite(self) -> bool:
        """Whether x is finite, by one dot product instead of a test of every element."""
        with np.errstate(over="ignore", invalid="ignore"):
            return math.isfinite(float(np.dot(self.x, self.x)))

    # -- Exchanging ----------------------------------------------------------------------------------

    def offer(
        self, exchange_id: int, fraction: float, skip_in_flight: bool, with_momentum: bool = False, bits: int = 4
    ) -> AnyOffer | None:
        """Offer blocks, see `Mixer.offer`; None if none can be."""
        momentum = self._moments() if with_momentum else None
        offer = self.mixer.offer(self.x, fraction, skip_in_flight, momentum, bits)
        if offer is not None:
            self._offered[exchange_id] = offer.offered
        return offer

    @property
    def has_second_moments(self) -> bool:
        """Whether exchanges may average Adam's second moments, once there are some."""
        return self._optimizer.has_second_moments

    @property
    def awaited(self) -> int:
        """Offers whose answers are expected."""
        return len(self._offered) - len(self._given_up)

    def offered(self, exchange_id: int) -> AnyOffered:
        """What that exchange offered. Raises InvariantError if it is not open."""
        if exchange_id not in self._offered:
            raise InvariantError(f"exchange {exchange_id} is not open in the trainer: answered twice, or forgotten")
        return self._offered[exchange_id]

    def respond(
        self, offer: AnyOffer, crossing: Iterable[int] = (), with_momentum: bool = True, peer: bytes = b"?"
    ) -> tuple[AnyAnswer, MixStatistics]:
        """Move x half way to the blocks that a peer offers. The answer moves the peer by the other half.

        Momentum is averaged if the offer brings it, and with_momentum. crossing: ids of our own offers to this peer
        that met its offer on the way. Blocks in them stay as they are on both sides: the answers to our offers will
        move them.
        """
        awaited = [self._offered[number].blocks for number in crossing if number in self._offered]
        unmoved = None
        if awaited:
            is_awaited = np.zeros(self.mixer.n_blocks, np.bool_)
            is_awaited[np.concatenate(awaited)] = True
            unmoved = is_awaited[offer.blocks]
        return self.mixer.respond(self.x, offer, self._moments() if with_momentum else None, unmoved, peer)

    def apply(
        self, exchange_id: int, answer: AnyAnswer, peer: bytes = b"?", projections: Projections | None = None
    ) -> MixStatistics:
        """Move x by our half of an exchange we began with `peer`. Raises InvariantError if that was done before."""
        offered, was_given_up = self.offered(exchange_id), exchange_id in self._given_up
        del self._offered[exchange_id]
        self._given_up.discard(exchange_id)
        done = self.mixer.apply(self.x, offered, answer, self._moments(), peer=peer, was_given_up=was_given_up)
        self.projecting.apply(exchange_id, projections, done, peer, was_given_up)
        for block in done.taken:  # the peer's values replaced ours: the optimizer's state would drive them away again
            for array in self._optimizer.arrays.values():
                array[block * BLOCK : (block + 1) * BLOCK] = 0.0
        return done

    def give_up(self, exchange_id: int) -> None:
        """Free the blocks of an offer whose answer is late. The answer can still be applied."""
        if exchange_id in self._offered and exchange_id not in self._given_up:
            self._given_up.add(exchange_id)
            self.mixer.give_up(self._offered[exchange_id].blocks)

    def forget(self, exchange_id: int) -> None:
        """Close an exchange whose answer will never be applied."""
        self.give_up(exchange_id)
        self.projecting.forget(exchange_id)
        self._offered.pop(exchange_id, None)
        self._given_up.discard(exchange_id)

    def revert_to_common(self) -> None:
        """Take back the steps since each block was last mixed, and their momentum. A model that has diverged stays."""
        if not self.is_finite():
            return
        np.copyto(self.x, self.mixer.ref)
        if (momentum := self._optimizer.momentum) is not None:
            momentum[:] = 0.0
        self.policy.on_new_state()

    # -- Sending the state to joining nodes, and loading one -------------------------------------------

    def fragment(self, index: int) -> Fragment | None:
        """Fragment `index` of our state, for a joining node; None if it holds a number that is not finite."""
        return self.mixer.fragment(self.x, self._optimizer.momentum, index)

    def begin_loading(self) -> None:
        """Get ready to load a newer state over ours. Ours is kept until the new one is complete and trusted."""
        copies = {name: array.copy() for name, array in self.arrays().items()}
        self._own_state = copies, self.mixer.counters(), self._optimizer.updates
        self._partial = PartialState(self.mixer.n_blocks)

    def load_fragment(self, index: int, peer: bytes, fragment: Fragment, keep: bool) -> None:
        """Write a donor's part of the state to x. keep: also keep a copy, to compare with another donor's."""
        if self._partial is None:
            return  # it was under way when loading ended
        self._load(fragment)
        self._partial.note(index, peer, fragment, keep)

    def end_loading(self, is_whole: bool) -> None:
        """Load no more fragments. is_whole: the state is complete and trusted; otherwise the one before is restored."""
        if not is_whole and self._own_state is not None:
            copies, counters, updates = self._own_state
            for name, array in self.arrays().items():
                np.copyto(array, copies[name])
            self.mixer.restore_counters(counters)
            self._optimizer.updates = updates
        self._partial = self._own_state = None

    def compare_donors(
        self,
        donors: tuple[bytes, ...],
        loss_of: Callable[[Vector], float],
        start: Callable[[], Vector],
        scratch: Vector,
    ) -> DonorsCompared:
        """The loaded state's loss with and without what each of these donors gave. Fragments of others are forgotten.

        Where two donors gave a fragment, x has the better donor's afterwards.
        loss_of: the loss on held-out samples of a vector like x. start: returns the model's initial parameters.
        scratch: float32, as long as x; overwritten.
        """
        partial = self._partial
        if partial is None:
            raise InvariantError("donors are compared while no fragments are taken")
        partial.keep_only(donors)
        self._load(*(fragment for peer in donors for fragment in partial.audited_of(peer)))
        untrained = self.mixer.ref  # borrowed to save memory: before training it equals x, as it does again below
        _write(start(), untrained)
        losses = []
        for peer in donors:
            scratch[:] = self.x
            partial.write_with(peer, scratch)
            loss = loss_of(scratch)
            scratch[:] = self.x
            partial.write_without(peer, scratch, untrained)
            losses.append(DonorLoss(peer, loss, loss_of(scratch)))
        loss_untrained = loss_of(untrained)
        self.mixer.ref[:] = self.x
        best = min(losses, key=lambda entry: entry.loss if math.isfinite(entry.loss) else math.inf)
        self._load(*partial.audited_of(best.peer))
        return DonorsCompared(tuple(losses), loss_untrained)

    def _load(self, *fragments: Fragment) -> None:
        self._optimizer.on_foreign_x()
        for fragment in fragments:
            self.mixer.load_fragment(self.x, self._optimizer.momentum, fragment)


def _write(source: Vector, target: Vector) -> None:
    """Copy `source` to the beginning of `target`. The padding behind it stays."""
    target[: source.size] = source


def _moments_of(optimizer: OptimizerState, shares_momentum: bool) -> Vector | SecondMoments | None:
    """Momentum or second moments that exchanges may read and average; None if they may not."""
    return optimizer.momentum if shares_momentum else optimizer.second_moments
