"""A model of medium size: exchanges work on a copy, but it is handed over and ends as a streamed one does."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from gossip.codec.difference import is_difference
from gossip.codec.fragment import Fragment
from gossip.codec.interface import Vector
from gossip.kernels.blocks import BLOCK
from gossip.loop.external_trainer import ExternalTrainer
from gossip.loop.trainer import Peers
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import FragmentRequest
from gossip.streaming.files import blocks_of
from gossip.streaming.handover import Handover
from gossip.streaming.means import FinalMean, holding_mean
from gossip.training.effect_stages import EffectStages, OnPart, Stages


class CopiedTrainer(ExternalTrainer):
    """`handover` exists from `open` on."""

    def open(self, folder: Path, on_part: OnPart) -> tuple[Stages, dict[str, Any]]:
        self.handover = Handover(self.model.device, folder, self.model.frozen.layout)
        return _Stages(self, on_part), {"start_digests": self.handover.digests}

    def holding_mean(self, peers: Peers, within_s: float) -> AbstractContextManager[int]:  # type: ignore[override]
        self.model.device.check()
        return holding_mean(self.handover, peers, within_s)

    def finish(self, peers: Peers) -> None:
        self.model.device.check()
        if peers.ends_by_download:
            FinalMean(self.handover, peers, self.sync).run()
        else:
            super().finish(peers)
        self.handover.start.path.unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class _Decoded(Fragment):
    """Has its values in float32, in place of peaks and levels. It brings no momentum."""

    x: Vector

    def write(self, *vectors: np.ndarray, momentum: np.ndarray | None = None) -> None:
        part = slice(self.first * BLOCK, (self.first + self.count) * BLOCK)
        for vector in vectors:
            vector[part] = self.x.ravel()
        if momentum is not None:
            momentum[part] = 0.0


class _Stages(EffectStages):
    _trainer: CopiedTrainer

    def _fragment(self, effect: ev.ReadFragment) -> bytes | None:
        if not effect.start:
            return super()._fragment(effect)
        if self._trainer.sync.is_received:  # the tensors do not have the swarm's model yet
            return None
        encoded = self._trainer.handover.encode(FragmentRequest(effect.index, effect.start, effect.purpose))
        return None if encoded is None else self._body(encoded)

    def _decode_fragment(self, index: int, body: bytes) -> Fragment:
        if not is_difference(body):
            return super()._decode_fragment(index, body)
        x, none = self._trainer.handover.decode(index, body)[0], np.zeros(0)
        first = int(blocks_of(self._trainer.model.device, index)[0])
        return _Decoded(first, np.zeros(len(x), np.uint8), none, none, none, none, x)
