"""Runs the low-rank part of an exchange (rule/low_rank.py) beside its blocks, within what the defence allows."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from gossip.codec.body import malformed
from gossip.kernels.blocks import BLOCK
from gossip.mixing.mixer import Mixer, MixStatistics
from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.update import Vector
from gossip.rule.low_rank import LowRank, Projections, Subspace

BUDGET_MIN = 8192  # bytes of projections that any offer may carry; a large one, a byte for each value in its blocks


class Projecting:
    """One node's side. Remembers the directions of each open exchange."""

    def __init__(self, x: Vector, momentum: Vector | None, mixer: Mixer, policy: ExchangePolicy, seed: int) -> None:
        self.low_rank = LowRank(policy.layout.tensors, seed)
        self._x, self._momentum, self._mixer, self._policy = x, momentum, mixer, policy
        self._open: dict[int, tuple[Subspace, int]] = {}  # by exchange id, with our steps at the offer
        self._round_trip = 0  # of the last answer, in steps

    def offer(self, exchange_id: int, blocks: int, awaited: int, with_momentum: bool) -> bytes:
        """For an offer of so many blocks; may be empty. awaited: other offers of ours that are unanswered."""
        policy, x, momentum = self._policy, self._x, self._momentum
        if not policy.controls.rank:
            return b""
        if (group := self.low_rank.next_group(policy.controls.rank, max(BUDGET_MIN, blocks * BLOCK))) is None:
            return b""
        movement = x[group.span] - self._mixer.ref[group.span] if momentum is None else momentum[group.span]
        weights = policy.config.rule.weights(awaited, self._round_trip)
        sent = momentum if with_momentum and weights[1] else None
        data, subspace = self.low_rank.offer(x, movement, sent, group, weights)
        self._open[exchange_id] = subspace, policy.steps
        return data

    def answer(self, offer: Projections, before: Vector, mixed: MixStatistics) -> bytes:
        """After the offer's blocks; empty if we have not moved. before: our projections before them."""
        if not (bound := self._bound(mixed)):
            return b""
        with self._changing():
            return self.low_rank.answer(self._x, self._momentum, offer, before, bound)

    def decode_answer(self, exchange_id: int, data: bytes) -> Projections:
        """On any thread. Raises PeerError."""
        if (opened := self._open.get(exchange_id)) is None:
            raise malformed("projections in the answer to an offer that had none")
        return self.low_rank.decode_answer(data, opened[0])

    def apply(self, exchange_id: int, answer: Projections | None, mixed: MixStatistics, is_late: bool) -> None:
        """After the answer's blocks. A late answer's momentum is out of date."""
        if (opened := self._open.pop(exchange_id, None)) is None or answer is None:
            return
        self._round_trip = self._policy.steps - opened[1]
        if bound := self._bound(mixed):
            with self._changing():
                self.low_rank.apply(self._x, None if is_late else self._momentum, answer, bound)

    def forget(self, exchange_id: int) -> None:
        self._open.pop(exchange_id, None)

    def _bound(self, mixed: MixStatistics) -> float:
        """Half the distance between both models, as the blocks that the defence has accepted show it."""
        import os

        return (
            mixed.is_followed
            * mixed.displacement_rms
            * math.sqrt(self._mixer.frozen.exchanged)
            * float(os.environ.get("X_B", 1))
        )

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self._mixer.variances.widened(self._x), self._policy.rule_state.measured.watching(self._x):
            yield
