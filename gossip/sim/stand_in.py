"""Workers that train a small model in place of a large model, while simulating the large model's network traffic.

They use the real trainer and codecs on fewer blocks. Message sizes, the fraction of the model in a message, and the
indices of fragments are converted between the two models.
"""

from dataclasses import replace

from gossip.builtin.training.trainer import Trainer
from gossip.codec.fragment import fragment_count
from gossip.node.effect_stages import EffectStages
from gossip.sim.machine import Machine
from gossip.sim.workers import InlineWorkers
from gossip.sim.world import World
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import mean_events
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX


class ScaledBody(bytes):
    """A message body whose `len` is `size`. Decoders read the underlying buffer, and so see the real content."""

    size: int

    def __len__(self) -> int:
        return self.size


def with_scaled_size(body: bytes, size_factor: float) -> ScaledBody:
    """Wrap `body` so that it counts as `size_factor` times its size, up to BODY_BYTES_MAX."""
    result = ScaledBody(body)
    result.size = min(BODY_BYTES_MAX, round(len(body) * size_factor))
    return result


class StandInWorkers(InlineWorkers):
    """Inline workers whose trainer has fewer blocks than the model that is simulated."""

    def __init__(self, world: World, machine: Machine, trainer: Trainer, every_steps: int, blocks: int) -> None:
        """Make the small model of `trainer` stand in for a model of `blocks` blocks."""
        super().__init__(world, machine, trainer, every_steps)
        trainer_blocks = trainer.store.blocks
        trainer_fragments = trainer.replica.fragments
        self._blocks = blocks
        self._trainer_fragments = trainer_fragments
        self._size_factor = blocks / trainer_blocks
        self._fragment_size_factor = self._size_factor * trainer_fragments / fragment_count(blocks)
        self._fragment_index = 0  # index, in the large model, of the fragment being read or loaded
        self._ledger = machine.ledger
        self.stages = EffectStages(trainer, self._record_compression)

    def _record_compression(self, part: str, raw: int, stored: int) -> None:
        self._ledger.record_compression(part, round(raw * self._size_factor), round(stored * self._size_factor))

    def _execute(self, effect: ev.Effect) -> None:
        match effect:
            case ev.PickBlocks():
                max_fraction = self._trainer.replica.coder.blocks_max(effect.bits, effect.with_momentum) / self._blocks
                effect = replace(effect, fraction=min(effect.fraction, max_fraction))
            case ev.ReadFragment():
                self._fragment_index = effect.index
                effect = replace(effect, index=self._fragment_index % self._trainer_fragments)
            case ev.LoadFragment():
                self._fragment_index = effect.header.number
                header = replace(effect.header, number=self._fragment_index % self._trainer_fragments)
                effect = replace(effect, header=header)
        super()._execute(effect)

    def _answer(self, value: ev.Input, duration_s: float) -> None:
        match value:
            case ev.OfferReady(body=bytes() as body) | ev.AnswerReady(body=bytes() as body):
                value = replace(value, body=with_scaled_size(body, self._size_factor))
            case mean_events.SliceEncoded(body=bytes() as body):
                value = replace(value, body=with_scaled_size(body, self._size_factor))
            case mean_events.MeanPrepared():
                value = replace(value, block_size=value.block_size * self._size_factor)
            case ev.FragmentReady(body=bytes() as body):
                value = replace(
                    value, index=self._fragment_index, body=with_scaled_size(body, self._fragment_size_factor)
                )
            case ev.FragmentReady() | ev.FragmentLoaded():
                value = replace(value, index=self._fragment_index)
        super()._answer(value, duration_s)
