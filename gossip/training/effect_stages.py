"""Splits each effect on the trainer into a chain of stages, and says on which thread each stage runs.

    TRAINER    owns the parameters x. Only stages there change x; most take little more than one kernel call.
    CODEC      turns arrays into bytes and back while training goes on. It also reads the state for a joining node,
               whose blocks may then be a few steps apart.
    SAVER      writes checkpoints to disk.

A live node has one thread for each, but runs all stages of a small model's exchanges on the trainer's. The simulator
runs the same stages one after the other. The last stage returns the input that answers the effect.
"""

from __future__ import annotations

import enum
import errno
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

from gossip.codec.body import Encoded, malformed
from gossip.codec.fragment import Fragment, decode_fragment, encode_fragment
from gossip.codec.interface import AnyAnswer, AnyOffer
from gossip.codec.projections import BLOCKS_SHARE, attach, detach
from gossip.codec.work import Work, encode_work
from gossip.errors import PeerError
from gossip.kernels.blocks import BLOCK
from gossip.mixing.mixer import MixStatistics
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import Purpose
from gossip.rule.low_rank import Projections
from gossip.training.interface import AnyTrainer, NodeTrainer, Retaining, TrainerState

# Largest state that is copied before it is written to disk. A larger one is written in place while training goes on:
# its copy would take three more vectors of the model's size, and with 125 million parameters training stood still for a
# second. Blocks in such a checkpoint may be some steps apart, as in the state that a joining node gets. The checkpoint
# of a node that leaves is all of one step.
COPIED_BYTES_MAX = 256 << 20
WRITTEN_WITHIN_S = 60.0  # longest wait for a checkpoint that is written in place; beyond it the disk hangs
_ANSWERS = (
    ev.OfferReady, ev.AnswerReady, ev.Mixed, ev.PayloadUnreadable, ev.FragmentReady, ev.FragmentLoaded,
    ev.DonorsCompared, ev.Evaluated, ev.WorkReady, ev.CheckpointSaved, ev.CheckpointFailed,
)  # fmt: skip
_Answered = tuple[AnyAnswer, MixStatistics, bytes]  # the last: its projections


class Where(enum.Enum):
    TRAINER = "trainer"
    CODEC = "codec"
    SAVER = "saver"


class Stage(NamedTuple):
    where: Where
    work: Callable[[Any], Any]  # the previous stage's value -> the next stage's


OnPart = Callable[[str, int, int], None]  # gets each part of every encoded body: kind, size, and size on the wire
# (state, the node's notes) -> bytes written. Raises OSError.
Save = Callable[[TrainerState, dict[str, Any]], int]


def keep_nothing(state: TrainerState, notes: dict[str, Any]) -> int:
    """The `Save` of a node without a disk."""
    return 0


class Stages(ABC):
    """The chain of stages for every effect on one trainer. A subclass adds those that need the parameters."""

    def __init__(self, trainer: NodeTrainer, on_part: OnPart) -> None:
        self._trainer, self._on_part, replica = trainer, on_part, trainer.replica
        self.frozen_digests: Callable[[], bytes] = bytes  # the answer to Purpose.FROZEN
        self._chains: dict[type, Callable[[Any], list[Stage]]] = {
            ev.GiveUp: lambda e: [self._on_trainer(lambda: replica.give_up(e.exchange_id))],
            ev.Forget: lambda e: [self._on_trainer(lambda: replica.forget(e.exchange_id))],
            ev.ReadFragment: self._read_fragment,
            ev.CompareDonors: lambda e: [Stage(Where.TRAINER, lambda _: trainer.compare_donors(e.donors))],
            ev.SetProgress: lambda e: [self._on_trainer(lambda: trainer.set_progress(e.progress, e.per_step))],
            ev.SetLearningRate: lambda e: [self._on_trainer(lambda: setattr(trainer, "learning_rate", e.peak))],
            ev.SetRateScale: lambda e: [self._on_trainer(lambda: self._scale_rate(e.factor))],
            ev.SetBatch: lambda e: [self._on_trainer(lambda: setattr(trainer, "batch", e.batch))],
            ev.SetPeriod: lambda e: [self._on_trainer(lambda: setattr(trainer, "period", e.every_steps))],
            ev.Evaluate: self._evaluate,
            ev.TakeShared: lambda e: [self._on_trainer(lambda: trainer.take_shared(e.parcel))],
            ev.ShowWork: self._show_work,
        }

    def chain(self, effect: ev.Effect) -> list[Stage]:
        """The stages of an effect, in order. Each is called with what the one before returned, the first with None."""
        return self._chains[type(effect)](effect)

    def _scale_rate(self, factor: float) -> None:
        self._trainer.rate_scale = self._trainer.replica.policy.rule_state.scale = factor

    @abstractmethod
    def _fragment(self, effect: ev.ReadFragment) -> bytes | None:
        """Its body; None if it cannot be given."""

    def _read_fragment(self, effect: ev.ReadFragment) -> list[Stage]:
        def read(_: None) -> ev.FragmentReady:
            body = self.frozen_digests() if effect.purpose == Purpose.FROZEN else self._fragment(effect)
            return ev.FragmentReady(effect.peer, effect.index, body)

        # Not on the trainer's thread: a joining node would wait for steps to end, and not for the network.
        return [Stage(Where.CODEC, read)]

    def _answer_ready(self, effect: ev.Respond, body: bytes, done: MixStatistics) -> ev.AnswerReady:
        share = min(1.0, done.is_followed * (done.blocks - done.failed) * BLOCK / self._trainer.replica.exchanged)
        counts = done.blocks, done.failed, done.momentum_mixed
        return ev.AnswerReady(effect.peer, effect.header.number, body, *counts, share, done.relative_distance)

    @staticmethod
    def _mixed(exchange_id: int, done: MixStatistics) -> ev.Mixed:
        return ev.Mixed(exchange_id, done.blocks, done.failed, done.momentum_mixed, done.relative_distance)

    def _evaluate(self, effect: ev.Evaluate) -> list[Stage]:
        def evaluate(_: None) -> ev.Evaluated:
            found = self._trainer.evaluate(full=effect.full)
            return ev.Evaluated(
                found.accuracy,
                found.loss,
                len(found.predictions),
                found.scores,
                common=found.common,
                balanced=found.balanced,
            )

        return [Stage(Where.TRAINER, evaluate)]

    def _show_work(self, effect: ev.ShowWork) -> list[Stage]:
        def encode(work: Work | str) -> ev.WorkReady:
            if isinstance(work, str):
                return ev.WorkReady(effect.peer, effect.number, None, work)
            return ev.WorkReady(effect.peer, effect.number, encode_work(work))

        return [Stage(Where.TRAINER, lambda _: self._trainer.show_work(effect.number)), Stage(Where.CODEC, encode)]

    def _body(self, encoded: Encoded, projections: bytes = b"") -> bytes:
        for part in encoded.parts:
            self._on_part(*part)
        if projections:
            self._on_part("projections", len(projections), len(projections))
        return attach(projections, encoded.body)

    @staticmethod
    def _on_trainer(work: Callable[[], None]) -> Stage:
        return Stage(Where.TRAINER, lambda _: work())

    @staticmethod
    def _decode(effect: ev.Respond | ev.Apply | ev.LoadFragment, decode: Callable[[], Any]) -> Stage:
        """A stage that decodes a peer's body. Where that fails the chain ends with PayloadUnreadable."""

        def work(_: None) -> Any:
            try:
                return decode()
            except PeerError as error:
                return ev.PayloadUnreadable(effect.peer, effect.header, error.code, str(error))

        return Stage(Where.CODEC, work)


class EffectStages(Stages):
    """For a trainer whose parameters are a NumPy vector."""

    _trainer: AnyTrainer

    def __init__(
        self,
        trainer: AnyTrainer,
        on_part: OnPart = lambda kind, raw_bytes, wire_bytes: None,
        save: Save = keep_nothing,
    ) -> None:
        """save: called on the saver's thread with a copy of the state, or the state itself above COPIED_BYTES_MAX."""
        super().__init__(trainer, on_part)
        self._replica = replica = trainer.replica
        self._n_blocks, self._coder = replica.mixer.n_blocks, replica.mixer.coder
        self._save = save
        # Allocated and written now, so that training does not wait for the memory at the first checkpoint.
        is_copied = save is not keep_nothing and trainer.state_in_place().nbytes <= COPIED_BYTES_MAX
        self._copy = trainer.state() if is_copied else None
        self._is_written = threading.Event()  # not set while a state is written in place: it must not be replaced then
        self._is_written.set()
        self._chains |= {
            ev.PickBlocks: self._pick_blocks,
            ev.Respond: self._respond,
            ev.Apply: self._apply,
            ev.LoadFragment: self._load_fragment,
            ev.TakeFragments: lambda e: [self._on_trainer(self._take_fragments)],
            ev.DropFragments: lambda e: [self._on_trainer(lambda: replica.end_loading(is_whole=False))],
            ev.RevertToCommon: lambda e: [self._on_trainer(replica.revert_to_common)],
            ev.SaveCheckpoint: self._save_checkpoint,
        }
        if isinstance(trainer, Retaining):
            self._chains[ev.TakeSnapshot] = lambda e: [self._on_trainer(trainer.take_snapshot)]
            self._chains[ev.RetainClasses] = lambda e: [self._on_trainer(lambda: trainer.retain(e.labels))]

    # -- Exchanges -----------------------------------------------------------------------------------

    def _pick_blocks(self, effect: ev.PickBlocks) -> list[Stage]:
        def pick(_: None) -> tuple[AnyOffer | None, bytes]:
            e, replica, fraction = effect, self._replica, effect.fraction
            projects = e.with_projections and replica.projecting.is_active
            in_blocks = e.with_momentum and not (projects and replica.projecting.takes_second_moments())
            if projects:
                fraction = min(fraction, (self._room(e.bits, in_blocks) - 1) / replica.policy.layout.exchanged)
            offer = replica.offer(e.exchange_id, fraction, e.skip_in_flight, in_blocks, e.bits)
            if offer is None or not projects:
                return offer, b""
            others = replica.awaited - 1
            return offer, replica.projecting.offer(e.exchange_id, offer.blocks.size, others, e.projects_momentum)

        def encode(picked: tuple[AnyOffer | None, bytes]) -> ev.OfferReady:
            offer, projections = picked
            body = None if offer is None else self._body(self._coder.encode_offer(offer), projections)
            return ev.OfferReady(effect.exchange_id, body)

        return [Stage(Where.TRAINER, pick), Stage(Where.CODEC, encode)]

    def _respond(self, effect: ev.Respond) -> list[Stage]:
        projecting = self._replica.projecting

        def decode() -> tuple[AnyOffer, Projections | None]:
            data, body = detach(effect.body)
            offer = self._coder.decode_offer(body, self._replica.frozen.blocks)
            if data and offer.blocks.size > self._room(getattr(offer, "bits", 0), offer.momentum is not None):
                raise malformed(f"{offer.blocks.size} blocks with projections: the answer would not fit into a body")
            return offer, projecting.low_rank.decode_offer(data) if data else None

        def mix(decoded: tuple[AnyOffer, Projections | None]) -> _Answered | ev.PayloadUnreadable:
            offer, theirs = decoded
            ours = None if theirs is None else theirs.subspace.project(self._replica.x)
            try:
                answer, statistics = self._replica.respond(offer, effect.crossing, effect.with_momentum, effect.peer)
            except PeerError as error:  # a codec may need our values to read an offer
                return ev.PayloadUnreadable(effect.peer, effect.header, error.code, str(error))
            if theirs is None or ours is None:
                return answer, statistics, b""
            return answer, statistics, projecting.answer(theirs, ours, statistics, effect.peer)

        def encode(mixed: _Answered) -> ev.AnswerReady:
            answer, statistics, projections = mixed
            return self._answer_ready(effect, self._body(self._coder.encode_answer(answer), projections), statistics)

        return [self._decode(effect, decode), Stage(Where.TRAINER, mix), Stage(Where.CODEC, encode)]

    def _apply(self, effect: ev.Apply) -> list[Stage]:
        exchange_id = effect.header.number

        def decode() -> tuple[AnyAnswer, Projections | None]:
            data, body = detach(effect.body)
            answer = self._coder.decode_answer(body, self._replica.offered(exchange_id))
            return answer, self._replica.projecting.decode_answer(exchange_id, data) if data else None

        def mix(decoded: tuple[AnyAnswer, Projections | None]) -> ev.Mixed:
            answer, projections = decoded
            return self._mixed(exchange_id, self._replica.apply(exchange_id, answer, effect.peer, projections))

        return [self._decode(effect, decode), Stage(Where.TRAINER, mix)]

    def _room(self, bits: int, with_momentum: bool) -> int:
        """Blocks that fit into a body beside projections."""
        return int(BLOCKS_SHARE * self._coder.blocks_max(bits, with_momentum))

    # -- State ---------------------------------------------------------------------------------------

    def _fragment(self, effect: ev.ReadFragment) -> bytes | None:
        fragment = self._replica.fragment(effect.index)
        return None if fragment is None else self._body(encode_fragment(fragment))

    def _decode_fragment(self, index: int, body: bytes) -> Fragment:
        return decode_fragment(body, self._n_blocks, index)

    def _load_fragment(self, effect: ev.LoadFragment) -> list[Stage]:
        index = effect.header.number

        def load(fragment: Fragment) -> ev.FragmentLoaded:
            self._replica.load_fragment(index, effect.peer, fragment, effect.keep)
            return ev.FragmentLoaded(effect.peer, index)

        decode = self._decode(effect, lambda: self._decode_fragment(index, effect.body))
        return [decode, Stage(Where.TRAINER, load)]

    def _save_checkpoint(self, effect: ev.SaveCheckpoint) -> list[Stage]:
        """Copy the state, unless it is large, then write it. One copy is enough: the core asks for one at a time."""

        def copy(_: None) -> tuple[TrainerState, float] | ev.CheckpointFailed:
            began = time.perf_counter()
            if not self._replica.is_finite():
                return ev.CheckpointFailed("NOT_FINITE", "the model holds a number that is not finite")
            if self._copy is not None:
                self._copy = self._trainer.state(self._copy)
            else:
                self._is_written.clear()
            return self._copy or self._trainer.state_in_place(), time.perf_counter() - began

        def write(copied: tuple[TrainerState, float]) -> ev.CheckpointSaved | ev.CheckpointFailed:
            state, copy_s = copied
            began = time.perf_counter()
            try:
                size = self._save(state, effect.notes)
            except OSError as error:
                return ev.CheckpointFailed(errno.errorcode.get(error.errno or 0, "UNKNOWN"), str(error))
            finally:
                self._is_written.set()
            return ev.CheckpointSaved(state.counters["steps"], size, copy_s, time.perf_counter() - began)

        return [Stage(Where.TRAINER, copy), Stage(Where.SAVER, write)]

    def _take_fragments(self) -> None:
        """Set our state aside, once a checkpoint that is written in place is done. No steps are made meanwhile."""
        self._is_written.wait(WRITTEN_WITHIN_S)
        self._replica.begin_loading()


def ends_here(value: Any) -> bool:
    """Whether a stage's value is an input that answers the effect: the chain is over, even if stages are left."""
    return isinstance(value, _ANSWERS)
