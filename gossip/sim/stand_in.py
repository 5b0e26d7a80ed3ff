"""Workers that train a small model in place of a large one. Their messages count as many bytes as the large one's.

The trainer and the codecs are the real ones, on fewer blocks. Sizes, shares and fragment numbers are translated.
"""

from __future__ import annotations

from dataclasses import replace

from gossip.codec.fragment import fragment_count
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import BODY_BYTES_MAX
from gossip.sim.machine import Machine
from gossip.sim.workers import InlineWorkers
from gossip.sim.world import World
from gossip.training.effect_stages import EffectStages
from gossip.training.trainer import Trainer


class WeightedBody(bytes):
    """A message body whose `len` is `size`. Decoders read the underlying buffer, and so see the real content."""

    size: int

    def __len__(self) -> int:
        return self.size


def weighted(body: bytes, weight: float) -> WeightedBody:
    """Wrap `body` so that it counts as `weight` times its size, up to BODY_BYTES_MAX."""
    result = WeightedBody(body)
    result.size = min(BODY_BYTES_MAX, round(len(body) * weight))
    return result


class StandInWorkers(InlineWorkers):
    """Inline workers whose trainer has fewer blocks than the model that is simulated."""

    def __init__(self, world: World, machine: Machine, trainer: Trainer, every_steps: int, blocks: int) -> None:
        """Make the small model of `trainer` stand in for a model of `blocks` blocks."""
        super().__init__(world, machine, trainer, every_steps)
        own_blocks, own_fragments = trainer.store.blocks, trainer.replica.fragments
        self._blocks, self._own_fragments = blocks, own_fragments
        self._weight = blocks / own_blocks
        self._fragment_weight = self._weight * own_fragments / fragment_count(blocks)
        self._fragment = 0  # index, in the large model, of the fragment being read or loaded
        self._ledger = machine.ledger
        self.stages = EffectStages(trainer, self._record_gain)

    def _record_gain(self, part: str, raw: int, stored: int) -> None:
        self._ledger.record_gain(part, round(raw * self._weight), round(stored * self._weight))

    def _do(self, effect: ev.Effect) -> None:
        match effect:
            case ev.PickBlocks():
                most = self._trainer.replica.coder.blocks_max(effect.bits, effect.with_momentum) / self._blocks
                effect = replace(effect, fraction=min(effect.fraction, most))
            case ev.ReadFragment():
                self._fragment = effect.index
                effect = replace(effect, index=self._fragment % self._own_fragments)
            case ev.LoadFragment():
                self._fragment = effect.header.number
                header = replace(effect.header, number=self._fragment % self._own_fragments)
                effect = replace(effect, header=header)
        super()._do(effect)

    def _answer(self, value: ev.Input, takes_s: float) -> None:
        match value:
            case ev.OfferReady(body=bytes() as body) | ev.AnswerReady(body=bytes() as body):
                value = replace(value, body=weighted(body, self._weight))
            case ev.FragmentReady(body=bytes() as body):
                value = replace(value, index=self._fragment, body=weighted(body, self._fragment_weight))
            case ev.FragmentReady() | ev.FragmentLoaded():
                value = replace(value, index=self._fragment)
        super()._answer(value, takes_s)
