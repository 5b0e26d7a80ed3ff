"""Splits each effect (a command from the protocol core) into a chain of stages, and assigns each stage to a thread.

    TRAINER    owns the parameters, or copies of a user's. Most stages take little more than one kernel call.
    LOOP       is the user's training thread, between two of its steps. Only this thread touches the user's tensors.
    CODEC      encodes and decodes messages while training goes on. It also reads the model when a peer downloads it,
               so the downloaded blocks may come from slightly different steps.
    SAVER      writes checkpoints to disk.

If the model is small, a node runs all stages of an exchange on one thread (node/workers.py). The simulator runs the
same stages sequentially. The last stage returns the event that reports the result to the core.

The *core* is the node's protocol state machine, which does no computation or I/O itself.
"""

import errno
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple, get_args

from gossip.codec.body import Encoded
from gossip.codec.interface import AnyAnswer, AnyOffer
from gossip.codec.work import Work, encode_work
from gossip.errors import PeerError
from gossip.kernels.blocks import BLOCK
from gossip.node.trainer import ClassRetainingTrainer, NodeTrainer, TrainerState, WorkerThread
from gossip.swarm.mixing.pipeline import Copy
from gossip.swarm.mixing.replica import Choice, Incoming, Outgoing
from gossip.swarm.mixing.statistics import MixStatistics
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import mean_events
from gossip.swarm.protocol.interface.messages import OFFER_TAG_BYTES, FragmentRequest, fingerprint_index

# Size of the largest trainer state that is copied before it is written to disk. A larger state is written directly
# while training goes on. Copying it would take three more model-sized vectors, and stall training for a second with 125
# million parameters. The blocks of such a checkpoint may come from different steps. The last checkpoint of a node that
# leaves is always from a single step.
COPIED_BYTES_MAX = 256 << 20
# Timeout of the wait for a checkpoint that is written without a copy. After this time the disk is assumed to hang.
CHECKPOINT_WRITE_TIMEOUT_S = 60.0
_RESULT_EVENTS = (
    ev.OfferReady, ev.AnswerReady, ev.Mixed, ev.PayloadUnreadable, ev.FragmentReady, ev.FragmentLoaded,
    ev.DonorsCompared, ev.Evaluated, ev.AuditEvidenceReady, ev.CheckpointSaved, ev.CheckpointFailed,
    ev.TrainingFailed, *get_args(mean_events.MeanInput),
)  # fmt: skip


class Stage(NamedTuple):
    where: WorkerThread  # the thread that runs this stage
    work: Callable[[Any], Any]  # takes the previous stage's result, and returns the next stage's input


class Later(NamedTuple):
    """A stage's result that the next stage may use only once some blocks have been copied from a device."""

    copied: Future[Any]
    value: Any


OnPart = Callable[[str, int, int], None]  # gets each part of every encoded body: kind, size, and size on the wire
# (state, the node's metadata) -> bytes written. Raises OSError.
Save = Callable[[TrainerState, dict[str, Any]], int]


def skip_save(state: TrainerState, metadata: dict[str, Any]) -> int:
    """Write nothing, and return 0 bytes.

    This is the `Save` of a node without a disk, and of a user's loop, which saves its own model.
    """
    return 0


class EffectStages:
    """The chain of stages for every effect on one trainer."""

    def __init__(
        self,
        trainer: NodeTrainer,
        on_part: OnPart = lambda kind, raw_bytes, wire_bytes: None,
        save: Save = skip_save,
    ) -> None:
        """`save` is called on the saver's thread with a copy of the state, or the original above COPIED_BYTES_MAX."""
        self._trainer = trainer
        self._on_part = on_part
        self._save = save
        self._replica = replica = trainer.replica
        self.fingerprint = b""  # the encoded fingerprint of a user's model
        self.read_attachment: Callable[[int], bytes] = lambda number: b""  # see loop/sync/attachments.py
        self.offers: dict[bytes, Callable[[int], bytes | None]] = {}  # by tag, what reads the parts of other models
        # Allocated and written now, so that training does not wait for the memory at the first checkpoint.
        needs_state_copy = save is not skip_save and trainer.state_in_place().nbytes <= COPIED_BYTES_MAX
        self._state_copy = trainer.state() if needs_state_copy else None
        # Cleared while a checkpoint is being written without a copy. A download must not replace the model during that
        # time.
        self._no_write_in_progress = threading.Event()
        self._no_write_in_progress.set()
        self._chains: dict[type, Callable[[Any], list[Stage]]] = {
            ev.PickBlocks: self._pick_blocks,
            ev.Respond: self._respond,
            ev.Apply: self._apply,
            ev.GiveUp: lambda e: [self._trainer_thread_stage(lambda: replica.give_up(e.exchange_id))],
            ev.Forget: lambda e: [self._trainer_thread_stage(lambda: replica.forget(e.exchange_id))],
            ev.RevertToCommon: lambda e: [self._trainer_thread_stage(replica.revert_to_last_exchange)],
            ev.ReadFragment: self._read_fragment,
            ev.LoadFragment: self._load_fragment,
            ev.CompareDonors: lambda e: [Stage(trainer.loss_thread, lambda _: trainer.compare_donors(e.donors))],
            ev.AcceptFragments: lambda e: [Stage(trainer.load_thread, lambda _: self._accept_fragments())],
            ev.BeginModelDownload: lambda e: [self._trainer_thread_stage(trainer.transfer.begin)],
            ev.DropFragments: lambda e: [self._trainer_thread_stage(trainer.transfer.drop)],
            ev.SaveCheckpoint: self._save_checkpoint,
            ev.SetProgress: lambda e: [
                self._trainer_thread_stage(lambda: trainer.set_progress(e.progress, e.per_step))
            ],
            ev.SetLearningRate: lambda e: [
                self._trainer_thread_stage(lambda: setattr(trainer, "learning_rate", e.peak))
            ],
            ev.SetRateScale: lambda e: [self._trainer_thread_stage(lambda: replica.policy.set_rate_scale(e))],
            ev.SetBatch: lambda e: [self._trainer_thread_stage(lambda: setattr(trainer, "batch", e.batch))],
            ev.SetPeriod: lambda e: [self._trainer_thread_stage(lambda: setattr(trainer, "period", e.every_steps))],
            ev.Evaluate: self._evaluate,
            ev.AddSharedSamples: lambda e: [self._trainer_thread_stage(lambda: trainer.add_shared_samples(e.parcel))],
            ev.PrepareAuditEvidence: self._prepare_audit_evidence,
            **dict.fromkeys(get_args(mean_events.MeanEffect), self._work_on_mean),
        }
        if isinstance(trainer, ClassRetainingTrainer):
            self._chains[ev.SetSwarmClasses] = lambda e: [
                self._trainer_thread_stage(lambda: trainer.set_swarm_classes(e))
            ]
            self._chains[ev.TakeSnapshot] = lambda e: [self._trainer_thread_stage(trainer.take_snapshot)]
            self._chains[ev.RetainClasses] = lambda e: [self._trainer_thread_stage(lambda: trainer.retain(e.labels))]

    def chain(self, effect: ev.Effect) -> list[Stage]:
        """Return an effect's stages in order. Each is called with the previous one's result, the first with None."""
        return self._chains[type(effect)](effect)

    # -- Exchanges -----------------------------------------------------------------------------------

    def _exchange_stages(
        self, prepare: Callable[[Any], tuple[Any, Copy | None]], work: Callable[[Any], Any]
    ) -> list[Stage]:
        """Return the stages that work on the replica. `prepare` returns the input of `work`, and the copy it needs."""
        if not self._replica.store.is_streamed:
            return [Stage(WorkerThread.TRAINER, lambda value: work(prepare(value)[0]))]

        def request(value: Any) -> Any:
            value, copy = prepare(value)
            return value if copy is None else Later(copy.result, value)

        return [Stage(WorkerThread.TRAINER, request), Stage(WorkerThread.TRAINER, work)]

    def _pick_blocks(self, effect: ev.PickBlocks) -> list[Stage]:
        def choose(_: None) -> tuple[Choice | None, Copy | None]:
            choice = self._replica.choose(
                effect.exchange_id,
                effect.fraction,
                peer=effect.peer,
                turn=effect.turn,
                budget=effect.budget,
                skip_in_flight=effect.skip_in_flight,
                with_moments=effect.with_momentum,
                with_square_means=effect.with_square_means,
                bits=effect.bits,
                is_compact=effect.is_compact,
                with_projections=effect.with_projections,
                projects_momentum=effect.projects_momentum,
                by_age=effect.by_age,
            )
            return choice, choice and choice.copy

        def offer(choice: Choice | None) -> Outgoing[AnyOffer] | None:
            return choice and self._replica.offer_chosen(choice)

        def encode(offer: Outgoing[AnyOffer] | None) -> ev.OfferReady:
            body = None if offer is None else self._report_parts_and_get_body(self._replica.encode_offer(offer))
            return ev.OfferReady(effect.exchange_id, body)

        return [*self._exchange_stages(choose, offer), Stage(WorkerThread.CODEC, encode)]

    def _respond(self, effect: ev.Respond) -> list[Stage]:
        replica = self._replica

        def fetch(offer: Incoming[AnyOffer]) -> tuple[tuple[Incoming[AnyOffer], Copy | None], Copy | None]:
            copy = replica.fetch_to_respond(offer, effect.with_momentum)
            return (offer, copy), copy

        def mix(fetched: tuple[Incoming[AnyOffer], Copy | None]) -> tuple[Outgoing[AnyAnswer], MixStatistics]:
            offer, copy = fetched
            self._record_peer_steps(effect)
            return replica.respond(offer, effect.peer, effect.crossing, effect.with_momentum, copy)

        def encode(mixed: tuple[Outgoing[AnyAnswer], MixStatistics]) -> ev.AnswerReady:
            answer, stats = mixed
            body = self._report_parts_and_get_body(replica.encode_answer(answer))
            counts = (stats.blocks, stats.failed, stats.momentum_mixed)
            return ev.AnswerReady(effect.peer, effect.header.number, body, *counts, self._model_share(stats.blocks))

        return [
            _decoding_stage(effect, WorkerThread.CODEC, lambda _: replica.decode_offer(effect.body)),
            # A codec may need our values to read an offer.
            *(_decoding_stage(effect, *stage) for stage in self._exchange_stages(fetch, mix)),
            Stage(WorkerThread.CODEC, encode),
        ]

    def _apply(self, effect: ev.Apply) -> list[Stage]:
        exchange_id = effect.header.number

        def mix(answer: Incoming[AnyAnswer]) -> ev.Mixed:
            self._record_peer_steps(effect)
            stats = self._replica.apply(exchange_id, answer, effect.peer)
            counts = stats.blocks, stats.failed, stats.momentum_mixed
            return ev.Mixed(exchange_id, *counts, self._model_share(stats.blocks))

        decode = _decoding_stage(
            effect, WorkerThread.CODEC, lambda _: self._replica.decode_answer(exchange_id, effect.body)
        )
        return [decode, *self._exchange_stages(lambda answer: (answer, self._replica.fetch_to_apply(exchange_id)), mix)]

    def _record_peer_steps(self, effect: ev.Respond | ev.Apply) -> None:
        self._replica.policy.on_peer_steps(effect.peer, effect.header.step, self._trainer.steps)

    def _model_share(self, blocks: int) -> float:
        """Convert a number of blocks to a share of the model's non-frozen values."""
        return min(1.0, blocks * BLOCK / self._replica.store.exchanged)

    # -- Whole models --------------------------------------------------------------------------------

    def _read_fragment(self, effect: ev.ReadFragment) -> list[Stage]:
        def read(_: None) -> ev.FragmentReady:
            if (number := effect.index - fingerprint_index(self._replica.fragments)) >= 0:
                body = self.read_attachment(number - 1) if number else self.fingerprint
                return ev.FragmentReady(effect.peer, effect.index, body)
            if len(effect.start) == OFFER_TAG_BYTES:  # until that model is offered, the request is refused
                part = read_part(effect.index) if (read_part := self.offers.get(effect.start)) else None
                return ev.FragmentReady(effect.peer, effect.index, part)
            encoded = self._trainer.transfer.encode(FragmentRequest(effect.index, effect.start))
            return ev.FragmentReady(
                effect.peer, effect.index, None if encoded is None else self._report_parts_and_get_body(encoded)
            )

        # Use the codec's thread. On the trainer's thread, each fragment would have to wait for a training step to end.
        return [Stage(WorkerThread.CODEC, read)]

    def _load_fragment(self, effect: ev.LoadFragment) -> list[Stage]:
        transfer = self._trainer.transfer
        index = effect.header.number

        def keep(_: object) -> ev.FragmentLoaded:
            # Donors are the peers that serve the download. With `effect.keep`, other donors' copies of this fragment
            # are kept too, so that the donors can be compared.
            transfer.keep(effect.peer, index, effect.body, effect.keep)
            return ev.FragmentLoaded(effect.peer, index)

        return [
            _decoding_stage(effect, WorkerThread.CODEC, lambda _: transfer.check(index, effect.body)),
            Stage(WorkerThread.TRAINER, keep),
        ]

    def _accept_fragments(self) -> None:
        """Load the download, after waiting for any checkpoint that is being written in place. Training waits too."""
        self._no_write_in_progress.wait(CHECKPOINT_WRITE_TIMEOUT_S)
        self._trainer.accept_download()

    def _work_on_mean(self, effect: mean_events.MeanEffect) -> list[Stage]:
        trainer = self._trainer

        def prepare(_: None) -> mean_events.MeanPrepared | ev.TrainingFailed:
            is_finite = self._replica.store.is_finite()
            return trainer.means.prepare() if is_finite else ev.TrainingFailed(trainer.steps, math.nan)

        match effect:
            case mean_events.PrepareMean():
                return [Stage(WorkerThread.TRAINER, prepare)]
            case mean_events.LoadMean(job):
                return [
                    Stage(
                        WorkerThread.TRAINER,
                        lambda _: mean_events.MeanLoaded(trainer.load_mean(trainer.means.jobs[job])),
                    )
                ]
        return [Stage(WorkerThread.CODEC, lambda _: trainer.means.carry_out(effect))]

    def _save_checkpoint(self, effect: ev.SaveCheckpoint) -> list[Stage]:
        """Copy the state, unless it is large, and write it to disk.

        One buffer for the copy is enough, because the core requests only one checkpoint at a time.
        """

        def copy(_: None) -> tuple[TrainerState, float] | ev.CheckpointFailed:
            started_at = time.perf_counter()
            if not self._replica.store.is_finite():
                return ev.CheckpointFailed("NOT_FINITE", "the model holds a number that is not finite")
            if self._state_copy is not None:
                self._state_copy = self._trainer.state(self._state_copy)
            else:
                self._no_write_in_progress.clear()
            return self._state_copy or self._trainer.state_in_place(), time.perf_counter() - started_at

        def write(copied: tuple[TrainerState, float]) -> ev.CheckpointSaved | ev.CheckpointFailed:
            state, copy_s = copied
            started_at = time.perf_counter()
            try:
                size = self._save(state, effect.protocol_state)
            except OSError as error:
                return ev.CheckpointFailed(errno.errorcode.get(error.errno or 0, "UNKNOWN"), str(error))
            finally:
                self._no_write_in_progress.set()
            return ev.CheckpointSaved(state.counters["steps"], size, copy_s, time.perf_counter() - started_at)

        return [Stage(WorkerThread.TRAINER, copy), Stage(WorkerThread.SAVER, write)]

    # -- Other effects -------------------------------------------------------------------------------

    def _evaluate(self, effect: ev.Evaluate) -> list[Stage]:
        def evaluate(_: None) -> ev.Evaluated:
            evaluation = self._trainer.evaluate(full=effect.full)
            return ev.Evaluated(
                evaluation.accuracy,
                evaluation.loss,
                len(evaluation.predictions),
                evaluation.scores,
                common=evaluation.common,
                balanced=evaluation.balanced,
                summary=self._trainer.summarise() if effect.is_final else b"",
            )

        return [Stage(WorkerThread.TRAINER, evaluate)]

    def _prepare_audit_evidence(self, effect: ev.PrepareAuditEvidence) -> list[Stage]:
        def encode(work: Work | str) -> ev.AuditEvidenceReady:
            if isinstance(work, str):  # a refusal code instead of evidence
                return ev.AuditEvidenceReady(effect.peer, effect.number, None, work)
            return ev.AuditEvidenceReady(effect.peer, effect.number, encode_work(work))

        return [
            Stage(WorkerThread.TRAINER, lambda _: self._trainer.collect_audit_evidence(effect.number)),
            Stage(WorkerThread.CODEC, encode),
        ]

    def _report_parts_and_get_body(self, encoded: Encoded) -> bytes:
        for part in encoded.parts:
            self._on_part(*part)
        return encoded.body

    @staticmethod
    def _trainer_thread_stage(work: Callable[[], None]) -> Stage:
        return Stage(WorkerThread.TRAINER, lambda _: work())


def _decoding_stage(
    effect: ev.Respond | ev.Apply | ev.LoadFragment, thread: WorkerThread, read: Callable[[Any], Any]
) -> Stage:
    """Return a stage that decodes a peer's message. If that fails, the chain ends with PayloadUnreadable."""

    def work(value: Any) -> Any:
        try:
            return read(value)
        except PeerError as error:
            return ev.PayloadUnreadable(effect.peer, effect.header, error.code, str(error))

    return Stage(thread, work)


def is_effect_result(value: Any) -> bool:
    """Return whether a stage's value is the effect's result, which ends the chain even if stages remain."""
    return isinstance(value, _RESULT_EVENTS)
