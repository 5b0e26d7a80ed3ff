"""Models a simulated node's machine: how long its work takes, and what its disk stores.

A node's protocol logic sends commands (*effects*) to its *workers*, which train and encode. `IdleWorkers` computes
nothing, for protocol tests that need only realistic durations and message sizes. An exchange has three tasks: making
the offer, answering it, and applying the answer.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from gossip.codec.projections import detach
from gossip.kernels.blocks import BLOCK
from gossip.node.trainer import NETWORK_CPU_FACTOR
from gossip.sim.world import World
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.exchanging.pacing import initial_report_period, report_is_due
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import mean_events
from gossip.swarm.protocol.interface.messages import MEAN_DIGEST_BYTES, Command
from gossip.swarm.protocol.run_state.commands import is_rolled_back

Deliver = Callable[[ev.Input], None]


@dataclass(frozen=True, slots=True)
class Timing:
    """How long work takes on one node, in seconds of virtual time."""

    step_s: float = 0.01
    exchange_s: float = 0.0005  # base duration of any task, including each of the three tasks of an exchange
    whole_model_s: float = 0.0  # extra duration of a task on the whole model; proportionally less for a part
    projections_s: float = 0.0  # extra duration of a task whose message holds projections
    compact_s: float = 0.0  # extra duration of a compact exchange of the whole model, which its offer is charged
    sample_s: float = 0.0  # duration of one sample's gradient, in which the defence's work is counted
    sync_s: float = 0.0  # duration of a sync of a user's model with its copy
    # Message sizes in an exchange of the whole model; 0 selects a small default size. For the MNIST MLP they are 52,060
    # and 21,144 bytes.
    offer_bytes: int = 0
    answer_bytes: int = 0
    bits: float = 4  # the bits per parameter that `offer_bytes` assumes
    upload_bytes_per_s: float = math.inf  # the upload cap
    delays_steps: bool = False  # whether exchanges, syncs and the defence take time from training

    def task_duration_s(self, effect: ev.Effect) -> float:
        """Return the duration of a task, which grows with the fraction of the model that it covers."""
        match effect:
            case ev.PickBlocks():
                blocks_s = effect.fraction * (self.whole_model_s + effect.is_compact * self.compact_s)
                has_projections = effect.with_projections
            case ev.Respond() | ev.Apply():
                projections, body = detach(effect.body)
                whole_model_bytes = self.offer_bytes if isinstance(effect, ev.Respond) else self.answer_bytes
                blocks_s = self.whole_model_s * len(body) / whole_model_bytes if whole_model_bytes else 0.0
                has_projections = bool(projections)
            case _:
                return self.exchange_s
        return self.exchange_s + blocks_s + has_projections * self.projections_s


@dataclass(slots=True)
class Disk:
    """The state of a simulated node that survives a crash."""

    steps: int = 0
    samples: int = 0
    protocol_state: dict[str, Any] = field(default_factory=dict)
    state: Any = None  # the trainer's state, if the node has a trainer
    belongs_to_founder: bool = False  # the node founded its swarm
    checkpoints: list[Disk] | None = None  # past checkpoints, oldest first; None if they are not kept
    saved_at: float = 0.0

    def save(self, steps: int, samples: int, protocol_state: dict[str, Any], now: float) -> None:
        """Write a checkpoint."""
        self.steps = steps
        self.samples = samples
        self.protocol_state = protocol_state
        self.saved_at = now
        if self.checkpoints is not None:
            self.checkpoints.append(replace(self, checkpoints=None))

    def roll_back(self, commands: Iterable[Command]) -> None:
        """Discard the checkpoints that are undone by rollback commands, and restore the newest remaining checkpoint."""
        valid_checkpoints = [
            checkpoint
            for checkpoint in self.checkpoints or ()
            if not is_rolled_back(checkpoint.saved_at, checkpoint.protocol_state["commands"], commands)
        ]
        newest = valid_checkpoints[-1] if valid_checkpoints else Disk()
        self.steps = newest.steps
        self.samples = newest.samples
        self.protocol_state = newest.protocol_state
        self.saved_at = newest.saved_at
        self.belongs_to_founder = self.belongs_to_founder and bool(valid_checkpoints)
        self.checkpoints = valid_checkpoints


@dataclass(frozen=True, slots=True)
class Machine:
    """The environment of a simulated node's workers. They pass their results to `deliver`."""

    name: str
    timing: Timing
    deliver: Deliver
    disk: Disk = field(default_factory=Disk)
    ledger: Ledger = field(default_factory=Ledger)


class IdleWorkers:
    """Workers that compute nothing. They complete each effect after its modelled duration, with a dummy result.

    As in a real node, a request that arrives during a training step waits until the step ends. A *period* consists of
    the steps between two reports to the node.
    """

    OFFER = b"o" * 4_000
    ANSWER = b"a" * 2_000
    FRAGMENT = b"f" * 8_000
    DIGEST = b"d" * MEAN_DIGEST_BYTES

    def __init__(self, world: World, machine: Machine, every_steps: int, batch: int) -> None:
        self._disk = machine.disk
        self._world = world
        self._every_steps = initial_report_period(every_steps)
        self._initial_batch = self._batch = batch
        self._timing = machine.timing
        self._blocks = math.ceil(8 * (self._timing.offer_bytes or len(self.OFFER)) / self._timing.bits / BLOCK)
        self._deliver = machine.deliver
        self._generation = 0  # incremented on each start and stop, to cancel periods that are already scheduled
        self._steps = self._disk.steps
        self._samples = self._disk.samples
        self._exchange_s = 0.0  # total duration of all tasks so far
        self._is_stepping = False
        self._period_started_at = 0.0
        self._ready_at = 0.0  # when the latest result is delivered

    def submit(self, effect: ev.Effect) -> None:
        match effect:
            case ev.StartTraining():
                self._generation += 1
                self._is_stepping = True
                self._schedule_period(self._generation)
            case ev.StopTraining():
                self._generation += 1
                if self._is_stepping:
                    self._ready_at = max(self._ready_at, self._world.now() + self._rest_of_step_s)
                self._is_stepping = False
            case ev.SetPeriod(every_steps):
                self._every_steps = every_steps  # from the next period on
            case ev.SetBatch(batch):
                self._batch = batch
            case _:
                result = self._dummy_result(effect)
                if result is not None:
                    self._answer(result, self._timing.task_duration_s(effect))

    def _dummy_result(self, effect: ev.Effect) -> ev.Input | None:
        """Return the dummy result of an effect, or None if the effect has no result."""
        match effect:
            case ev.PickBlocks(exchange_id, fraction):
                offer = b"o" * math.ceil(fraction * self._timing.offer_bytes) or self.OFFER
                return ev.OfferReady(exchange_id, offer)
            case ev.Respond(peer, header, body):
                share = len(body) / self._timing.offer_bytes if self._timing.offer_bytes else 0.0
                answer = b"a" * math.ceil(share * self._timing.answer_bytes) or self.ANSWER
                return ev.AnswerReady(peer, header.number, answer, 1, 0)  # 1 block offered, 0 failed
            case ev.Apply(_, header):
                return ev.Mixed(header.number, 1, 0)  # 1 block offered, 0 failed
            case ev.ReadFragment(peer, index):
                return ev.FragmentReady(peer, index, self.FRAGMENT)
            case ev.LoadFragment(peer, header):
                return ev.FragmentLoaded(peer, header.number)
            case ev.CompareDonors(donors):
                donor_losses = tuple(ev.DonorLoss(peer, 0.5, 0.5) for peer in donors)  # all donors are equally good
                untrained_loss = 2.3
                return ev.DonorsCompared(donor_losses, untrained_loss)
            case ev.SaveCheckpoint(protocol_state):
                self._disk.save(self._steps, self._samples, protocol_state, self._world.now())
                return ev.CheckpointSaved(self._steps, 1, 0.0, self._timing.exchange_s)
            case mean_events.PrepareMean():
                return mean_events.MeanPrepared(self._blocks, BLOCK)
            case mean_events.EncodeSlice(_, peer, request):
                size = self._blocks * BLOCK * request.bits // (8 * request.slices)
                return mean_events.SliceEncoded(peer, request.number, b"s" * size)
            case mean_events.DecodeSlice(_, _, request):
                return mean_events.SliceDecoded(request.number)
            case mean_events.AverageSlice(job, index):
                return mean_events.SliceAveraged(job, index)
            case mean_events.DigestMean(job):
                return mean_events.MeanDigested(job, self.DIGEST, models=2**16 - 1)
            case mean_events.LoadMean():
                return mean_events.MeanLoaded(self.DIGEST)
            case ev.Evaluate():
                return ev.Evaluated(accuracy=0.5, loss=1.0, samples=1)
        return None

    @property
    def _step_s(self) -> float:
        return self._timing.step_s * self._batch / self._initial_batch

    @property
    def _rest_of_step_s(self) -> float:
        return self._step_s - (self._world.now() - self._period_started_at) % self._step_s

    def _answer(self, event: ev.Input, duration_s: float) -> None:
        """Schedule the delivery of a task's result, `duration_s` after the current training step has ended."""
        wait_s = self._rest_of_step_s if self._is_stepping else 0.0
        self._exchange_s += duration_s
        # Results stay in order, as in a thread's queue. The 1e-9 avoids ties, which are broken at random.
        self._ready_at = max(self._world.now() + wait_s + duration_s, self._ready_at + 1e-9)
        self._world.after(self._ready_at - self._world.now(), self._deliver, event)

    def _schedule_period(self, generation: int) -> None:
        self._period_started_at = self._world.now()
        batch, step_s = self._batch, self._step_s
        steps = self._every_steps
        # With slow steps, a real trainer reports before the period's last step. Shorten the period in the same way.
        while steps > 1 and report_is_due(steps - 1, (steps - 1) * step_s, self._every_steps):
            steps -= 1
        self._world.after(steps * step_s, self._end_period, generation, steps, batch, step_s)

    def _end_period(self, generation: int, steps: int, batch: int, step_s: float) -> None:
        if generation != self._generation:
            return
        self._steps += steps
        self._samples += steps * batch
        # Report a dummy loss of 1.0. The median step time, the longest step time and the CPU time all equal `step_s`.
        report = ev.StepsDone(self._steps, self._samples, 1.0, step_s, step_s, step_s, self._exchange_s)
        self._deliver(replace(report, lost_s=NETWORK_CPU_FACTOR * self._exchange_s))
        self._schedule_period(generation)
