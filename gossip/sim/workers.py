"""The workers of a simulated node: the real trainer and codecs, with modelled durations.

Workers carry out the commands (*effects*) of a node's protocol logic. As in a real node, a request that arrives during
a training step waits until the step ends. A node with the built-in trainer has one core, so the CPU time of exchanges
and of the defence delays its next step.
"""

import math
from dataclasses import replace
from typing import Any

from gossip.builtin.training.trainer import Trainer
from gossip.node.effect_stages import EffectStages, Later, Stage, is_effect_result
from gossip.node.trainer import NETWORK_CPU_FACTOR, NodeTrainer
from gossip.sim.machine import Machine
from gossip.sim.world import World
from gossip.swarm.protocol.exchanging.pacing import initial_report_period
from gossip.swarm.protocol.interface import events as ev


class StagedWorkers:
    """Computes each result immediately, and delivers it at the virtual time when it would be ready."""

    def __init__(self, world: World, machine: Machine, trainer: NodeTrainer, every_steps: int) -> None:
        self._world = world
        self._timing = machine.timing
        self._deliver = machine.deliver
        self.stages = EffectStages(trainer, machine.ledger.record_compression)
        self._cpu = trainer.exchange_cpu
        trainer.period = initial_report_period(every_steps)
        self._generation = 0  # incremented on each start and stop, to cancel steps that are already scheduled
        self._exchange_delay_s = 0.0  # CPU time that exchanges have taken since the last step began
        self._ready_at = 0.0  # when the latest result is delivered

    def _run_stages(self, effect: ev.Effect, *, delays_step: bool) -> None:
        duration_s = self._timing.task_duration_s(effect)
        if isinstance(effect, ev.PickBlocks | ev.Respond | ev.Apply):
            self._cpu.trainer_s += duration_s
            if delays_step and self._cpu.is_store_thread_training:
                self._delay_step(NETWORK_CPU_FACTOR * duration_s)
        self._continue(self.stages.chain(effect), None, duration_s)

    def _delay_step(self, seconds: float) -> None:
        self._exchange_delay_s += seconds if self._timing.delays_steps else 0.0

    def _continue(self, stages: list[Stage], value: Any, duration_s: float) -> None:
        """Run the remaining stages of an effect's work. `value` is the output of the previous stage."""
        if not stages:
            return
        value = stages[0].work(value)
        if is_effect_result(value):
            if isinstance(value, ev.CheckpointSaved):  # its wall-clock durations would make the run irreproducible
                value = replace(value, copy_s=0.0, seconds=duration_s)
            self._answer(value, duration_s)
        elif isinstance(value, Later):
            value.copied.add_done_callback(
                lambda _: self._world.after(0.0, self._continue, stages[1:], value.value, duration_s)
            )
        else:
            self._continue(stages[1:], value, duration_s)

    def _answer(self, value: ev.Input, duration_s: float) -> None:
        """Deliver the result `value` to the node after `duration_s` of virtual time."""
        # Results stay in order, as in a thread's queue. The 1e-9 avoids ties, which are broken at random.
        self._ready_at = max(self._world.now() + duration_s, self._ready_at + 1e-9)
        self._world.after(self._ready_at - self._world.now(), self._deliver, value)


class InlineWorkers(StagedWorkers):
    """Runs the built-in trainer's steps in virtual time."""

    def __init__(self, world: World, machine: Machine, trainer: Trainer, every_steps: int) -> None:
        """Restores the trainer from the machine's disk, if that holds a state."""
        if machine.disk.state is not None:
            trainer.restore(machine.disk.state)
        super().__init__(world, machine, trainer, every_steps)
        self._trainer = trainer
        self._disk = machine.disk
        self._pending_effects: list[ev.Effect] = []  # effects that wait for the end of the current step
        self._is_stepping = False
        self._loss_sum = 0.0
        self._steps = 0  # steps since the last report
        self._step_time_sum_s = 0.0  # how long the steps since the last report took
        self._initial_batch = trainer.batch
        self._defence_samples = 0.0  # the trainer's count, as far as it has been charged
        self._idle_until = 0.0  # the step rate limit `train.steps_per_s` delays the next step until this time

    def submit(self, effect: ev.Effect) -> None:
        if isinstance(effect, ev.StartTraining):
            self._generation += 1
            self._is_stepping = True
            self._trainer.begin(effect.ramp_steps)
            self._schedule_step(self._generation)
        elif isinstance(effect, ev.StopTraining):
            self._end_of_step()
            self._is_stepping = False
            self._generation += 1
            self._trainer.policy.on_pause()
        elif self._is_stepping and self._world.now() >= self._idle_until:
            self._pending_effects.append(effect)
        else:
            self._execute(effect)

    def _end_of_step(self) -> None:
        effects = self._pending_effects
        self._pending_effects = []
        for effect in effects:
            self._execute(effect)

    def _execute(self, effect: ev.Effect) -> None:
        if isinstance(effect, ev.SaveCheckpoint):
            self._save(effect.protocol_state, self._timing.exchange_s)
        else:
            self._run_stages(effect, delays_step=self._is_stepping)

    def _save(self, protocol_state: dict[str, Any], duration_s: float) -> None:
        """Save the trainer's state to the simulated disk, which takes `duration_s` of virtual time."""
        trainer, disk = self._trainer, self._disk
        if not trainer.store.is_finite():
            self._answer(ev.CheckpointFailed("NOT_FINITE", "the model holds a number that is not finite"), duration_s)
            return
        disk.steps = trainer.steps
        disk.samples = trainer.samples
        disk.protocol_state = protocol_state
        disk.state = trainer.state()
        size = sum(array.nbytes for array in disk.state.arrays.values())
        self._answer(ev.CheckpointSaved(trainer.steps, size, 0.0, duration_s), duration_s)

    @property
    def _step_s(self) -> float:
        """The modelled duration of a step, scaled from the initial batch size to the current batch size."""
        return self._timing.step_s * self._trainer.batch / self._initial_batch

    def _schedule_step(self, generation: int) -> None:
        defence_samples = self._trainer.defence_samples
        self._delay_step(max(0.0, defence_samples - self._defence_samples) * self._timing.sample_s)
        self._defence_samples = defence_samples
        busy_s = self._step_s + self._exchange_delay_s
        self._exchange_delay_s = 0.0
        duration_s = max(busy_s, self._trainer.step_s_min)
        self._idle_until = self._world.now() + (duration_s - busy_s)
        self._world.after(duration_s, self._step, generation, duration_s)

    def _step(self, generation: int, elapsed_s: float) -> None:
        if generation != self._generation:
            return
        loss = self._trainer.step()
        if not math.isfinite(loss):
            self._generation += 1
            self._is_stepping = False
            self._deliver(ev.TrainingFailed(self._trainer.steps, loss, self._trainer.non_finite_layer))
            return
        self._loss_sum += loss
        self._step_time_sum_s += elapsed_s
        self._steps += 1
        self._end_of_step()
        if self._trainer.report_is_due(self._step_time_sum_s):
            mean_loss = self._loss_sum / self._steps
            self._trainer.longest_gap_s = self._step_s
            modelled_s = max(self._step_s, self._trainer.step_s_min)
            step_s = self._step_time_sum_s / self._steps if self._timing.delays_steps else modelled_s
            self._loss_sum = 0.0
            self._step_time_sum_s = 0.0
            self._steps = 0
            self._deliver(self._trainer.report(mean_loss, step_s, self._step_s))
        self._schedule_step(generation)
