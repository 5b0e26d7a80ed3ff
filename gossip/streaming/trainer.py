"""Presents a loop with a large model to its node: what the user's thread does, and what the node's threads do."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from gossip.codec.answer import Answer, decode_answer, encode_answer
from gossip.codec.offer import Offer, decode_offer, encode_offer
from gossip.codec.projections import detach
from gossip.loop.mirror import is_finite
from gossip.loop.steps import STALL_MAX, LoopSteps
from gossip.loop.trainer import LoopTrainer, Peers
from gossip.loop.user_model import UserModel
from gossip.mixing.config import PolicyConfig
from gossip.mixing.mixer import MixStatistics
from gossip.platforms.limits import thread_time
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import FragmentRequest
from gossip.streaming.device import DeviceModel
from gossip.streaming.exchanges import StreamedReplica
from gossip.streaming.files import Bodies
from gossip.streaming.handover import Handover
from gossip.streaming.means import FinalMean, holding_mean
from gossip.training.effect_stages import OnPart, Stage, Stages, Where


class _Steps(LoopSteps):
    def __init__(self, steps: int, update_model: Callable[[], None]) -> None:
        super().__init__(steps, time.perf_counter)
        self._update_model = update_model

    def on_step(self) -> None:
        self.wait_while_paused(math.inf)
        self.count()
        if self.lock.acquire(timeout=STALL_MAX * self.step_s):
            try:
                self._update_model()
            finally:
                self.lock.release()

    def count(self) -> None:
        super().count()
        if self.steps >= self.period_ended_at + self.every or self.has_long_steps:
            self.period_ended_at = self.steps
            self.news.set()

    def sync_now(self) -> None:
        with self.lock:
            self._update_model()


class StreamedTrainer(LoopTrainer):
    """`handover` exists from `open` on."""

    replica: StreamedReplica
    is_finite = True

    def __init__(self, model: UserModel, seed: int, steps: int, policy: PolicyConfig) -> None:
        self.device: DeviceModel = model.device
        super().__init__(model, _Steps(steps, self._update_model), StreamedReplica(self.device, seed, policy))
        self._download: Bodies | None = None  # the swarm's model, until the user's thread has taken it
        self._donors: list[bytes] = []  # of that download once they are compared, the best first
        self._ruled_at = steps

    def open(self, folder: Path, on_part: OnPart) -> tuple[Stages, dict[str, Any]]:
        self.handover = Handover(self.device, folder, self.model.frozen.layout, self.replica)
        return _Stages(self, on_part), {"start_digests": self.handover.digests, "is_streamed": True}

    def poll(self) -> ev.StepsDone | None:
        with self.lock:
            if (steps := self.steps - self._ruled_at) and not self.replica.is_held:
                self._ruled_at += steps
                sample = self.device.read(self.replica.sample).ravel()
                self.is_finite = self.is_finite and is_finite(sample)
                if self.is_finite:
                    self.policy.on_steps(sample, steps, self.sync.progress_at(self.steps))
        return super().poll()

    # -- The swarm's model ---------------------------------------------------------------------------

    def keep_fragment(self, donor: bytes, index: int, body: bytes) -> None:
        """Raises PeerError."""
        self._download = self._download or Bodies(self.handover.folder)
        self.handover.keep(self._download, donor, index, body)

    def drop_download(self) -> None:
        if self._download is not None:
            self._download.close()
        self._download, self._donors, self.replica.is_held = None, [], False

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Judge donors by the user's loss, if there is one. The user's thread waits meanwhile."""
        download, loss, self.replica.is_held = self._download, self.model.loss, True
        compared = ev.DonorsCompared(tuple(ev.DonorLoss(donor, 0.0, 0.0) for donor in donors), 0.0)
        if download is not None and loss is not None:

            def loss_with(*chosen: bytes) -> float:
                self.handover.load(download, chosen, is_lasting=False)
                return found if math.isfinite(found := loss()) else math.inf

            with self.handover.set_aside():
                untrained, losses = loss_with(), []
                for donor in donors:
                    rest = [each for each in donors if each != donor]
                    losses.append(ev.DonorLoss(donor, loss_with(donor, *rest), loss_with(*rest) if rest else untrained))
            compared = ev.DonorsCompared(tuple(losses), untrained)
        self._donors = [each.peer for each in sorted(compared.losses, key=lambda each: each.loss)]
        return compared

    def _update_model(self) -> None:
        """For the user's thread, with the lock."""
        self.device.check()
        if self._donors and self._download is not None and self.sync.has_state():
            self.replica.flush()
            self.handover.load(self._download, self._donors)
            self.drop_download()
        if not self.replica.is_held:
            began = thread_time()
            self.replica.flush()
            self.exchange_cpu.trainer_s += thread_time() - began

    @property
    def awaits_model(self) -> bool:
        """Whether the swarm's model has arrived, but is not in the tensors yet."""
        return bool(self._donors)

    # -- Means ---------------------------------------------------------------------------------------

    def holding_mean(self, peers: Peers, within_s: float) -> AbstractContextManager[int]:
        return holding_mean(self.handover, peers, within_s)

    def finish(self, peers: Peers) -> None:
        FinalMean(self.handover, peers, self.sync).run()
        self.handover.start.path.unlink(missing_ok=True)


class _Stages(Stages):
    def __init__(self, trainer: StreamedTrainer, on_part: OnPart) -> None:
        super().__init__(trainer, on_part)
        self._streamed, self._replica = trainer, trainer.replica
        self._chains |= {
            ev.PickBlocks: self._pick_blocks,
            ev.Respond: self._respond,
            ev.Apply: self._apply,
            ev.LoadFragment: self._load_fragment,
            ev.TakeFragments: lambda e: [self._on_trainer(trainer.drop_download)],
            ev.DropFragments: lambda e: [self._on_trainer(trainer.drop_download)],
            # The user saves the model.
            ev.SaveCheckpoint: lambda e: [Stage(Where.SAVER, lambda _: ev.CheckpointSaved(trainer.steps, 0, 0.0, 0.0))],
        }

    def _pick_blocks(self, e: ev.PickBlocks) -> list[Stage]:
        def encode(offer: Offer | None) -> ev.OfferReady:
            body = None if offer is None else self._body(encode_offer(offer, self._streamed.device.blocks))
            return ev.OfferReady(e.exchange_id, body)

        pick = Stage(Where.TRAINER, lambda _: self._replica.offer(e.exchange_id, e.fraction, e.with_momentum, e.bits))
        return [pick, Stage(Where.CODEC, encode)]

    def _respond(self, e: ev.Respond) -> list[Stage]:
        def encode(mixed: tuple[Answer, MixStatistics]) -> ev.AnswerReady:
            return self._answer_ready(e, self._body(encode_answer(mixed[0])), mixed[1])

        return [
            self._decode(e, lambda: decode_offer(detach(e.body)[1], self._streamed.device.blocks)),
            Stage(Where.TRAINER, lambda offer: self._replica.respond(offer, e.crossing, e.with_momentum, e.peer)),
            Stage(Where.CODEC, encode),
        ]

    def _apply(self, e: ev.Apply) -> list[Stage]:
        replica, number = self._replica, e.header.number
        return [
            self._decode(e, lambda: decode_answer(e.body, replica.offered(number))),
            Stage(Where.TRAINER, lambda answer: self._mixed(number, replica.apply(number, answer, e.peer))),
        ]

    def _fragment(self, e: ev.ReadFragment) -> bytes | None:
        if self._streamed.awaits_model:
            return None
        encoded = self._streamed.handover.encode(FragmentRequest(e.index, e.start, e.purpose))
        return None if encoded is None else self._body(encoded)

    def _load_fragment(self, e: ev.LoadFragment) -> list[Stage]:
        def keep() -> ev.FragmentLoaded:
            self._streamed.keep_fragment(e.peer, e.header.number, e.body)
            return ev.FragmentLoaded(e.peer, e.header.number)

        return [self._decode(e, keep)._replace(where=Where.TRAINER)]
