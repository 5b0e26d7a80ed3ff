"""A workload of users' own training loops: the shipped `LoopTrainer` and the loops' hooks, in virtual time.

As in a live member, exchanges change x during a step, and reach the model after it. A sync takes no virtual time, so
one follows every step; a live loop whose steps are short makes fewer. A node that restarts begins with a new model.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

from gossip.loop.trainer import LoopTrainer
from gossip.loop.user_model import UserModel
from gossip.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.protocol.interface import events as ev
from gossip.sim.machine import Machine
from gossip.sim.workers import StagedWorkers
from gossip.sim.workloads import Learnt, Workload
from gossip.sim.world import World
from gossip.spec.sections import ExchangeSpec


class UserLoop(NamedTuple):
    """One member's loop. For PyTorch, `hook` is `gossip.torch.swarm.hook_steps` with its model and optimizer."""

    model: UserModel
    hook: Callable[[Callable[[], tuple[float, float]], Callable[[], None]], ExitStack]  # takes controls and on_step
    step: Callable[[], object]  # trains on one batch
    accuracy: Callable[[], float]


class UserLoops(Workload):
    """A `Workload` for `Simulation(loops=...)`, with an experiment from `gossip.loop.member.loop_experiment`."""

    def __init__(self, loop_of: Callable[[int], UserLoop], policy: PolicyConfig = DEFAULT_POLICY) -> None:
        """loop_of: makes a new loop for the node with this number. All have the same initial model and optimizer."""
        self._loop_of, self._policy = loop_of, policy
        self._workers: dict[str, LoopWorkers] = {}
        probe = LoopTrainer(loop_of(0).model, 0, policy=policy).replica
        self.parameters, self.fragments = probe.store.exchanged, probe.fragments
        self.node_bytes = 10 * probe.store.x.nbytes  # with Adam: four vectors of the user's, and six of ours
        self.has_second_moments = probe.store.has_second_moments

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> LoopWorkers:
        loop = self._loop_of(int(machine.name.removeprefix("n")))
        trainer = LoopTrainer(loop.model, order_seed, policy=self._policy, clock=world.now)
        self._workers[machine.name] = LoopWorkers(world, machine, trainer, loop)
        return self._workers[machine.name]

    def end(self, machine: Machine, *, is_given: bool, on_all_samples: bool) -> Learnt:
        return self._workers.pop(machine.name).end()


class LoopWorkers(StagedWorkers):
    """Plays the user's thread and the trainer's on one core: the CPU time of exchanges delays the next step."""

    def __init__(self, world: World, machine: Machine, trainer: LoopTrainer, loop: UserLoop) -> None:
        super().__init__(world, machine, trainer, ExchangeSpec().every_steps_first)
        self._trainer, self._loop = trainer, loop
        self._hooks = loop.hook(trainer.step_controls, trainer.sync.on_step)
        trainer.sync.is_alone = False

    def submit(self, effect: ev.Effect) -> None:
        trainer, pace = self._trainer, self._pace
        if isinstance(effect, ev.StartTraining):
            self._generation += 1
            trainer.begin(effect.ramp_steps)
            trainer.sync.sync_now()
            self._world.after(pace.step_s, self._step, self._generation)
        elif isinstance(effect, ev.StopTraining):
            self._generation += 1
            if trainer.sync.may_step.is_set():
                trainer.sync.sync_now()  # else `pause` might wait for one
            self._answer(trainer.pause(), 0.0)
        else:
            self._run_stages(effect, delays_step=True)

    def end(self) -> Learnt:
        """Leave, as at the end of a `with` block, and evaluate the model."""
        self._generation += 1
        self._hooks.close()
        steps, replica = self._trainer.steps, self._trainer.replica
        if not replica.store.is_finite():
            return Learnt(steps, steps)
        self._trainer.sync.sync_now(takes_x=True)
        return Learnt(steps, steps, self._loop.accuracy(), x=replica.store.x, failed_share=replica.counts.failed_share)

    def _step(self, generation: int) -> None:
        if generation != self._generation:
            return
        self._loop.step()
        if not self._trainer.sync.is_finite:
            self._deliver(ev.TrainingFailed(self._trainer.steps, self._trainer.loss))
            return
        if (report := self._trainer.poll()) is not None:
            self._deliver(report)
        takes_s, self._owed_s = self._pace.step_s + self._owed_s, 0.0
        self._world.after(takes_s, self._step, generation)
