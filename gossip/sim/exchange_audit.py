"""Checks every exchange of a simulated swarm against the models of both nodes.

The *offerer* and the *responder* see only each other's messages, but this audit sees both models. It requires that
- an exchange is answered once, and its answer applied once;
- the answer comes from the node that got the offer, and says by how much that node has really moved;
- the two nodes' updates cancel up to rounding, except in undecodable blocks, which are replaced by the peer's values;
- if the offerer rejects a part of its update as harmful, each coordinate either cancels or is unchanged;
- the offerer moves without the responder only if the responder has rated the offerer's model as worse;
- the responder moves without the offerer only in blocks that it has downloaded at low precision and not yet averaged;
- a decodable block moves towards the offered values, never away from them, once both sides have looked ahead;
- what the exchanges of a streamed model change in their copies reaches that model exactly once.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Vector
from gossip.errors import InvariantError
from gossip.kernels.blocks import BLOCK
from gossip.node.effect_stages import EffectStages, Stage
from gossip.node.trainer import NodeTrainer, WorkerThread
from gossip.sim.machine import Machine
from gossip.swarm.mixing.device_store import DeviceStore
from gossip.swarm.mixing.pipeline import Copy
from gossip.swarm.protocol.interface import events as ev

RELATIVE_TOLERANCE = 1e-5  # allows for two float32 roundings, relative to the largest coordinate
# Allowed fraction of blocks that move the wrong way, since a 16-bit checksum misses one undecodable block in 65,536.
# After such an exchange, the two nodes' copies of the block differ by an amount that the checksum cannot detect. Both
# nodes, and nodes with similar models, then keep decoding that block wrongly, so each block is counted only once.
MISDECODED_FRACTION_MAX = 1e-4
Exchange = tuple[str, int]  # the name of the offerer, and the exchange id


class ExchangeAudit:
    """The audit of one swarm. Keeps a copy of the model for each offer, and for each answer until it is applied."""

    def __init__(self) -> None:
        self.answers_applied = 0  # number of answers applied
        self.names: dict[bytes, str] = {}  # node names by public key
        self.liars: dict[str, None] = {}  # nodes that falsify answers, whose answers are not checked
        self.responder_by_exchange: dict[
            Exchange, str
        ] = {}  # the sender of each applied answer; the caller removes entries
        self.one_sided: set[Exchange] = set()  # exchanges whose responder rates the offerer's model as worse
        # The blocks that the responder held at low precision.
        self.coarse_blocks_by_exchange: dict[Exchange, NDArray[np.int64]] = {}
        # The offerer's parameters at the time of the offer.
        self._offered_models: dict[Exchange, NDArray[np.float32]] = {}
        self._answered_blocks = 0  # number of blocks answered so far
        self._misdecoded_blocks: set[int] = set()  # blocks that moved away from the offered values
        # Updates that the offerer has not yet applied, by (exchange, responder's name).
        self._responder_updates: dict[tuple[Exchange, str], NDArray[np.float32]] = {}

    @property
    def half_finished(self) -> int:
        """The number of exchanges in which the responder has moved, but the offerer has not applied the answer."""
        return len(self._responder_updates)

    def drift(self, nodes: int) -> float:
        """Return the RMS shift that half-finished exchanges have caused in the mean of `nodes` models."""
        if not self._responder_updates:
            return 0.0
        total = np.sum(list(self._responder_updates.values()), axis=0, dtype=np.float64)
        return float(np.sqrt(np.mean((total / nodes) ** 2)))

    def on_offer(self, exchange: Exchange, x: NDArray[np.float32]) -> None:
        require(exchange not in self._offered_models, f"exchange {exchange} must be started only once")
        self._offered_models[exchange] = x

    def on_answer(
        self, exchange: Exchange, responder: str, before: NDArray[np.float32], after: NDArray[np.float32]
    ) -> None:
        """Check the responder's update. Both of its models include the shift by which it has looked ahead."""
        require(
            (exchange, responder) not in self._responder_updates,
            f"{responder} must answer exchange {exchange} only once",
        )
        offered_model = self._offered_models[exchange]
        update = after - before
        movement_towards_offer = (update * np.sign(offered_model - before)).reshape(-1, BLOCK)
        self._answered_blocks += len(movement_towards_offer)
        self._misdecoded_blocks.update(np.flatnonzero((movement_towards_offer < -_tolerance(before)).any(1)).tolist())
        misdecoded_count = len(self._misdecoded_blocks)
        are_decoding_errors_rare = misdecoded_count <= 1 + self._answered_blocks * MISDECODED_FRACTION_MAX
        require(
            are_decoding_errors_rare,
            f"{responder} always moves towards the values offered in exchange {exchange} "
            f"({misdecoded_count} blocks of {self._answered_blocks} did not)",
        )
        self._responder_updates[exchange, responder] = update

    def on_apply(
        self,
        exchange: Exchange,
        peer: str,
        before: NDArray[np.float32],
        after: NDArray[np.float32],
        undecodable_blocks: NDArray[np.int64],
        is_partial: bool,
    ) -> None:
        """Check that the offerer's update cancels the responder's.

        Args:
            exchange: The exchange whose answer was applied.
            peer: The name of the responder.
            before: The offerer's parameters before it applied the answer.
            after: Its parameters afterwards.
            undecodable_blocks: Blocks that are exempt, because they may have been copied from the peer.
            is_partial: Whether the replica reports that it dropped part of the update.
        """
        peer_update = self._responder_updates.pop((exchange, peer), None)
        self.responder_by_exchange[exchange] = peer
        self.answers_applied += 1
        if peer in self.liars:
            return
        if peer_update is None:
            raise InvariantError(f"broken: exchange {exchange} must be applied only once, with an answer from {peer}")
        residual = np.abs(after - before + peer_update)
        if is_partial:
            residual = np.minimum(residual, np.abs(after - before))
        if exchange in self.one_sided:
            residual = np.minimum(residual, np.abs(peer_update))
        residual = residual.reshape(-1, BLOCK)
        coarse_blocks = self.coarse_blocks_by_exchange.pop(exchange, undecodable_blocks[:0])
        residual[coarse_blocks] = np.minimum(
            residual[coarse_blocks], np.abs(after - before).reshape(-1, BLOCK)[coarse_blocks]
        )
        residual = np.delete(residual, undecodable_blocks, 0)
        require(
            residual.max(initial=0) <= _tolerance(before),
            f"exchange {exchange} must preserve the sum of the two models",
        )


def _tolerance(x: NDArray[np.float32]) -> float:
    return RELATIVE_TOLERANCE * (1 + float(np.abs(x).max()))


class _OpenedBlocks:
    """Watches a streamed model `x`, whose exchanges work on copies, and checks that their changes reach it.

    Attributes:
        before: The copy that was opened last, as a whole model with 0 in all other blocks.
        after: The same once it was closed.
    """

    def __init__(self, store: DeviceStore, x: Vector) -> None:
        self.before, self.after, self._pending = np.zeros((3, x.size), np.float32)
        self._store = store
        self._x = x
        self._open, self._advance, self._discard = store.open, store.pipeline.advance, store.pipeline.discard
        vars(store).update(open=self._open_watched)
        vars(store.pipeline).update(advance=self._advance_checked, discard=self._discard_pending)

    @contextmanager
    def _open_watched(self, blocks: Blocks, with_moments: bool, copy: Copy, keeps_copy: bool = False) -> Iterator[Any]:
        rows = self._store.x.reshape(-1, BLOCK)[: copy.blocks.size]
        self.before[:] = self.after[:] = 0.0
        with self._open(blocks, with_moments, copy, keeps_copy) as moments:
            self.before.reshape(-1, BLOCK)[copy.blocks] = rows
            yield moments
            self.after.reshape(-1, BLOCK)[copy.blocks] = rows
        if not copy.is_outdated:
            self._pending += self.after - self.before

    def _advance_checked(self, blocking: bool = False) -> None:
        before = self._x.copy()
        self._advance(blocking)
        error = np.abs(self._x - before - self._pending * self._store.pipeline.accepts_changes).max()
        require(
            error <= _tolerance(before), "the pipeline must add each change once, to preserve the sum of the models"
        )
        self._pending[:] = 0.0

    def _discard_pending(self) -> None:
        self._pending[:] = 0.0
        self._discard()


class AuditedStages(EffectStages):
    """Wraps the stages in which one node carries out an exchange, and reports each exchange to the audit.

    It works with any parameter store.
    """

    def __init__(self, trainer: NodeTrainer, machine: Machine, audit: ExchangeAudit, x: NDArray[np.float32]) -> None:
        """Audit `trainer`, whose exchanges modify the parameter vector `x`."""
        super().__init__(trainer, machine.ledger.record_compression)
        self._audit = audit
        self._name = machine.name
        self._x = x
        self._outer_steps: list[tuple[Blocks, Vector]] = []  # outer momentum steps made in the current stage
        self._replica.on_outer_step = lambda *step: self._outer_steps.append(step)
        self._shift = np.zeros_like(x)  # by which the current stage has looked ahead
        look_ahead = self._replica.policy.look_ahead
        vars(look_ahead).update(shift=partial(self._record_shift, look_ahead.shift))
        store = self._replica.store
        self._opened = _OpenedBlocks(store, x) if isinstance(store, DeviceStore) else None

    def chain(self, effect: ev.Effect) -> list[Stage]:
        stages = super().chain(effect)
        if not isinstance(effect, ev.PickBlocks | ev.Respond | ev.Apply):
            return stages
        last = max(index for index, stage in enumerate(stages) if stage.where is WorkerThread.TRAINER)
        stages[last] = stages[last]._replace(work=partial(self._run_audited, effect, stages[last]))
        return stages

    def _run_audited(self, effect: ev.PickBlocks | ev.Respond | ev.Apply, stage: Stage, value: Any) -> Any:
        audit = self._audit
        replica = self._replica
        before, after = self._x.copy(), self._x
        counts = replace(replica.counts)
        partial_answers_before = replica.answers_not_fully_applied
        undecodable_blocks = replica.coder.lost_blocks()
        if isinstance(effect, ev.Respond):
            exchange = audit.names[effect.peer], effect.header.number
            if replica.policy.should_send_full_update(effect.peer):
                audit.one_sided.add(exchange)
            audit.coarse_blocks_by_exchange[exchange] = replica.downloads.coarse_blocks()
        self._shift[:] = 0.0
        value = stage.work(value)
        if self._opened is not None:
            before, after = self._opened.before.copy(), self._opened.after
        before = self._after_outer_step(before)
        if isinstance(effect, ev.Apply):
            is_partial = replica.answers_not_fully_applied > partial_answers_before
            peer = audit.names[effect.peer]
            audit.on_apply((self._name, effect.header.number), peer, before, after, undecodable_blocks, is_partial)
        elif isinstance(effect, ev.PickBlocks):
            if value is not None:
                audit.on_offer((self._name, effect.exchange_id), before + self._shift)
        elif replica.counts.answers > counts.answers:
            audit.on_answer(exchange, self._name, before + self._shift, after + self._shift)
        return value

    def _record_shift(
        self, shift_of: Callable[[Blocks, Vector], Vector | None], blocks: Blocks, values: Vector
    ) -> Vector | None:
        if (shift := shift_of(blocks, values)) is not None:
            self._shift.reshape(-1, BLOCK)[blocks] = shift
        return shift

    def _after_outer_step(self, x: NDArray[np.float32]) -> NDArray[np.float32]:
        """Add this stage's outer momentum to `x` in place, so that it is not counted as part of the exchange."""
        while self._outer_steps:
            blocks, change = self._outer_steps.pop()
            x.reshape(-1, BLOCK)[blocks] += change
        return x


def require(condition: bool, rule: str) -> None:
    """Raise InvariantError with the text of `rule` if `condition` is false."""
    if not condition:
        raise InvariantError(f"broken: {rule}")
