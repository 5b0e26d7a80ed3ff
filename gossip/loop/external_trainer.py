"""A user's loop whose exchanges work on a copy of its model, with the replica that the built-in trainer has too."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from gossip.codec.fragment import decode_fragment
from gossip.kernels.blocks import BLOCK
from gossip.loop.mirror import Vector, is_finite
from gossip.loop.model_sync import ModelSync
from gossip.loop.trainer import ASKED_MAX, LoopTrainer, Peers
from gossip.loop.user_model import UserModel
from gossip.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.mixing.replica import Replica
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import FragmentRequest
from gossip.training.effect_stages import EffectStages, OnPart, Stages
from gossip.training.interface import TrainerState


class ExternalTrainer(LoopTrainer):
    sync: ModelSync
    replica: Replica

    def __init__(
        self,
        model: UserModel,
        seed: int,
        steps: int = 0,
        policy: PolicyConfig = DEFAULT_POLICY,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        """steps: that the user has made before, as this member."""
        sync = ModelSync(model, seed, steps, policy, clock)
        super().__init__(model, sync, sync.replica)

    @property
    def is_finite(self) -> bool:
        return self.sync.mirror.is_finite

    def open(self, folder: Path, on_part: OnPart) -> tuple[Stages, dict[str, Any]]:
        return EffectStages(self, on_part), {}

    def begin(self, ramp_steps: int) -> None:
        self.replica.end_loading(is_whole=True)
        if ramp_steps and self.sync.is_small and self.model.running_variances:
            self._keep_statistics(self.replica.x, self.sync.mirror.read())
        self.sync.is_received |= ramp_steps > 0
        super().begin(ramp_steps)

    def poll(self) -> ev.StepsDone | None:
        if not self.sync.is_small:
            with self.lock:
                self.sync.apply_rule()
        return super().poll()

    @contextmanager
    def holding_mean(self, peers: Peers, within_s: float) -> Iterator[int]:
        mirror, deadline = self.sync.mirror, time.perf_counter() + within_s
        with self.lock:
            own = mirror.read()
        total, counts = own.reshape(-1, BLOCK).copy(), np.ones((own.size // BLOCK, 1), np.float32)

        def add(member: bytes, index: int, body: bytes) -> None:
            fragment = decode_fragment(body, counts.size, index)
            total[blocks := slice(fragment.first, fragment.first + fragment.count)] += fragment.values
            counts[blocks] += 1

        requests = [FragmentRequest(index) for index in range(self.replica.fragments)]
        peers.download(list(peers.statuses())[:ASKED_MAX], requests, add, lambda: time.perf_counter() < deadline)
        mirror.write(self._keep_statistics(np.divide(total, counts, out=total).ravel(), own))
        with ExitStack() as on_leaving:
            on_leaving.callback(mirror.write, own)
            try:
                yield int(counts.min())
            except GeneratorExit:  # the block was dropped, not left: the user has loaded another model, which stays
                on_leaving.pop_all()

    def finish(self, peers: Peers) -> None:
        self.sync.sync_now(takes_x=peers.end_run())  # the mean lacks the steps that were made after the run's end

    def state(self, into: TrainerState | None = None) -> TrainerState:
        """No arrays: the user saves the model."""
        return TrainerState({}, {"steps": self.steps})

    state_in_place = state

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Judge donors by the user's loss; without one, only values that are not finite are noticed.

        The user's thread waits meanwhile, and gets the swarm's model afterwards, or its own back.
        """
        mirror = self.sync.mirror
        if self.model.loss is None:
            self.sync.is_received = True  # the model gets whatever x is in the end
            return self.replica.compare_donors(donors, self._loss_of, lambda: mirror.copy, mirror.synced)
        own = mirror.read()
        try:
            return self.replica.compare_donors(
                donors, lambda x: self._loss_of(self._keep_statistics(x, own)), lambda: own, np.empty_like(own)
            )
        finally:
            mirror.write(own)

    def _keep_statistics(self, x: Vector, own: Vector) -> Vector:
        """Where a norm's statistics in x are our own but for a download's 8 bits, put ours there. Returns x.

        A frozen layer would never recover from that rounding, which turns small variances into 0.
        """
        for spans in self.model.running_variances:
            places = np.r_[spans]
            blocks, block_of = np.unique(places // BLOCK, return_inverse=True)
            steps = np.abs(x.reshape(-1, BLOCK)[blocks]).max(1) / 127
            if (np.abs(x[places] - own[places]) <= steps[block_of]).all():
                x[places] = own[places]
        return x

    def _loss_of(self, x: Vector) -> float:
        if not is_finite(x):
            return math.inf
        if self.model.loss is None:
            return 0.0
        self.sync.mirror.write(x)
        return float(self.model.loss())
