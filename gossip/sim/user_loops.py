"""Runs users' own training loops in virtual time, with the real `LoopAsTrainer` and optimizer hooks.

The loop is assumed to leave a core free for exchanges. So its steps are delayed only by the syncs of the model with its
copy, or by the blocks that it copies out of a streamed model and adds to it. A streamed model's exchanges queue up for
that one core. A node that restarts gets a newly initialised model.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from gossip.codec.fragment import fragment_count
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.loop.model.user_model import UserModel
from gossip.loop.sync.device_sync import DeviceSync
from gossip.loop.sync.gradient_pairs import GradientPairs
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.loop.sync.means import Waits
from gossip.loop.sync.steps import PAUSE_POLL_S
from gossip.node.effect_stages import Stage
from gossip.node.trainer import WorkerThread
from gossip.sim.costs import STREAMING_S_PER_PARAMETER, SYNC_OVERHEAD_S
from gossip.sim.loop_node import SimLoopNode
from gossip.sim.machine import Machine
from gossip.sim.swarm import SimSwarm
from gossip.sim.workers import StagedWorkers
from gossip.sim.workloads import Workload, WorkloadResult
from gossip.sim.world import World
from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.settings import INITIAL_EVERY_STEPS

# Maximum number of consecutive calls of a loop's `step` that skip optimizer.step(), as with gradient accumulation or
# after an overflow.
CALLS_WITHOUT_UPDATE_MAX = 100


class Score(NamedTuple):
    """A model's metrics on held-out samples. A metric that is not measured is None."""

    loss: float | None = None
    accuracy: float | None = None


class UserLoop(NamedTuple):
    """One member's loop. For PyTorch, `hook` is `gossip.torch.swarm.hook_steps` with its model and optimizer."""

    model: UserModel
    # Installs the optimizer hooks. Its arguments are `LoopAsTrainer.step_controls`, a callback to run after each step,
    # and one that returns the loop's `GradientPairs`.
    hook: Callable[[Callable[[], tuple[float, float]], Callable[[], None], Callable[[], GradientPairs]], ExitStack]
    step: Callable[[float], object]  # trains on one batch; takes the run's progress, 0 to 1
    evaluate: Callable[[], Score]
    scales: Callable[[], bytes] = bytes  # returns the loop's current `Status.scales`
    samples: int = 0  # the size of its training set; 0 if it is not stated


class UserLoops(Workload):
    """A `Workload` for `Simulation(loops=...)`, with a description from `gossip.loop.arguments.describe_run`.

    Args:
        make_loop: Creates the loop of the node with this number. All loops must have the same model and kind of
            optimizer.
        policy: The update rule, and the thresholds for rejecting harmful updates.
        evaluates_during_run: Whether to evaluate the models during the run, for learning curves, and not only at its
            end.
    """

    def __init__(
        self,
        make_loop: Callable[[int], UserLoop],
        policy: PolicyConfig = DEFAULT_POLICY,
        evaluates_during_run: bool = False,
    ) -> None:
        self._make_loop = make_loop
        self._policy = policy
        self._draws_curves = evaluates_during_run
        self._prebuilt_loops = {0: make_loop(0)}
        self.model = model = self._prebuilt_loops[0].model
        self.parameters = model.storage_format.blocks * BLOCK
        self.fragments = fragment_count(model.storage_format.blocks)
        # With Adam, the user's loop holds four model-sized vectors. The node adds six more, or one more if the model is
        # streamed.
        self.node_bytes = 4 * self.parameters * (5 if model.is_streamed else 10)
        self.running: dict[str, LoopWorkers] = {}  # by node

    @property
    def settings(self) -> dict[str, Any]:
        """The fields of RunSettings that depend on the optimizer, which the run's description does not name."""
        model = self.model
        is_adam = model.device.has_second_moments if model.device else model.second_moments is not None
        return {"has_second_moments": is_adam} | ({"momentum": 0.0} if model.momentum is None else {})

    @contextmanager
    def attached(self, swarm: SimSwarm, parent_folder: Path | None = None) -> Iterator[None]:
        """Attach the loops to `swarm`, whose nodes must run inside this context.

        Args:
            swarm: The simulated swarm.
            parent_folder: Where to keep temporary files, such as the initial weights, until the context exits. Defaults
                to the system's temporary folder.
        """
        with TemporaryDirectory(dir=parent_folder) as folder:
            self._swarm = swarm
            self._folder = Path(folder)
            try:
                yield
            finally:
                for workers in self.running.values():
                    workers.close()

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> LoopWorkers:
        if crashed_workers := self.running.get(machine.name):
            crashed_workers.close()
        number = int(machine.name.removeprefix("n"))
        loop = self._prebuilt_loops.pop(number, None) or self._make_loop(number)
        if loop.model.names != self.model.names:
            raise SpecError(
                f"member {number} has a different model from member 0; expected the same tensors and frozen values"
            )
        trainer = self._new_trainer(loop.model, machine, order_seed)
        trainer.data_size = ev.DataSize(loop.samples)
        folder = self._folder / machine.name
        folder.mkdir(exist_ok=True)
        trainer.open(folder)
        self._swarm.settings_by_node[machine.name] = trainer.settings | {
            "has_own_optimizer": True,
            "scales": loop.scales(),
        }
        node = SimLoopNode(self._swarm, machine.name)
        self.running[machine.name] = LoopWorkers(world, machine, trainer, loop, node, self._draws_curves)
        return self.running[machine.name]

    def _new_trainer(self, model: UserModel, machine: Machine, seed: int) -> LoopAsTrainer:
        return LoopAsTrainer(model, seed, policy=self._policy, clock=self._swarm.world.now)

    def end(self, machine: Machine, *, has_swarm_model: bool, on_all_samples: bool) -> WorkloadResult:
        return self.running.pop(machine.name).end()


class LoopWorkers(StagedWorkers):
    """Simulates the user's and the trainer's threads."""

    def __init__(
        self,
        world: World,
        machine: Machine,
        trainer: LoopAsTrainer,
        loop: UserLoop,
        node: SimLoopNode,
        evaluates_during_run: bool,
    ) -> None:
        super().__init__(world, machine, trainer, INITIAL_EVERY_STEPS)
        self.trainer = trainer
        self._loop = loop
        self._node = node
        self._draws_curves = evaluates_during_run
        self._hooks = loop.hook(trainer.step_controls, trainer.sync.on_step, lambda: trainer.sync.pairs)
        self._finish_task: Waits[object] | None = None  # loads the final model, once training has ended
        self._is_finishing = False  # whether that task is running now
        self._is_doing_jobs = False
        self._calls_without_update = 0
        trainer.sync.is_alone = False
        trainer.exchange_cpu.contention = 0.0
        self._moved_values = 0  # of a streamed model, as far as they have been charged

    def submit(self, effect: ev.Effect) -> None:
        trainer = self.trainer
        sync = self.trainer.sync
        if isinstance(effect, ev.StartTraining):
            self._generation += 1
            self._compare_scales()
            trainer.begin(effect.ramp_steps)
            sync.sync_now()
            self._world.after(self._timing.step_s, self._step, self._generation)
        elif isinstance(effect, ev.StopTraining):
            self._generation += 1
            if sync.may_step.is_set():
                sync.sync_now()  # otherwise `pause` might block until the next sync
            self._answer(trainer.pause(), 0.0)
            if self._node.core.ending.has_begun:
                self._world.after(0.0, self._finish)
        elif isinstance(effect, ev.Evaluate) and self._draws_curves:
            loss, accuracy = self._loop.evaluate()
            # An accuracy of -1 means "not measured". The sample count is unknown, so 1 is reported.
            self._answer(
                ev.Evaluated(-1.0 if accuracy is None else accuracy, math.nan if loss is None else loss, 1), 0.0
            )
        else:
            self._run_stages(effect, delays_step=True)

    def _continue(self, stages: list[Stage], value: Any, duration_s: float) -> None:
        """Run the remaining stages. A stage for the user's thread is deferred until the current step ends."""
        if not stages or stages[0].where is not WorkerThread.LOOP:
            super()._continue(stages, value, duration_s)
            if self.trainer.model.is_streamed:
                self._do_jobs_if_waiting()
            return
        self.trainer.sync.post(partial(super()._continue, stages, value, duration_s))
        self._do_jobs_if_waiting()

    def _do_jobs_if_waiting(self) -> None:
        """Do what a loop does while it waits in `join` or in a paused run."""
        sync = self.trainer.sync
        if not (sync.may_step.is_set() or self._finish_task or self._node.has_left or self._is_doing_jobs):
            self._is_doing_jobs = True
            sync.do_jobs()
            self._is_doing_jobs = False
            if isinstance(sync, DeviceSync) and not sync.pipeline.is_idle:
                self._world.after(PAUSE_POLL_S, self._do_jobs_if_waiting)

    def _answer(self, value: ev.Input, duration_s: float) -> None:
        if self.trainer.model.is_streamed:  # the tasks of a step arrive together, and take turns
            duration_s += max(0.0, self._ready_at - self._world.now())
        super()._answer(value, duration_s)

    def _charge_pipeline(self, sync: DeviceSync) -> None:
        moved, self._moved_values = sync.pipeline.moved_values - self._moved_values, sync.pipeline.moved_values
        if moved and self._timing.delays_steps:
            seconds = SYNC_OVERHEAD_S + STREAMING_S_PER_PARAMETER * moved
            sync.exchange_cpu.loop_s += seconds
            self._delay_step(seconds)

    def _step(self, generation: int) -> None:
        if generation != self._generation or self._node.has_left:
            return
        trainer = self.trainer
        steps_before = self.trainer.steps
        syncs_before = trainer.sync.syncs
        self._loop.step(self._node.core.progress.fraction_given_own_samples(steps_before))
        if trainer.sync.syncs > syncs_before:
            trainer.sync.sync_s = self._timing.sync_s  # the virtual clock stands still during a sync
            self._delay_step(self._timing.sync_s)
        if isinstance(trainer.sync, DeviceSync):
            self._charge_pipeline(trainer.sync)
        self._compare_scales()
        self._calls_without_update = 0 if trainer.steps > steps_before else self._calls_without_update + 1
        if self._calls_without_update > CALLS_WITHOUT_UPDATE_MAX:
            raise SpecError(
                f"step was called {CALLS_WITHOUT_UPDATE_MAX} times in a row, and has not called optimizer.step()"
            )
        if not trainer.sync.is_finite:
            self._deliver(ev.TrainingFailed(trainer.steps, math.nan))
            return
        if (report := trainer.poll()) is not None:
            self._deliver(report)
        duration_s = self._timing.step_s + self._exchange_delay_s
        self._exchange_delay_s = 0.0
        self._world.after(duration_s, self._step, generation)

    def _compare_scales(self) -> None:
        if scales := self._loop.scales():
            self._node.core.membership.set_status(scales=scales)
            self.trainer.policy.suspects = self._node.core.lifecycle.ignored.suspects()

    # -- The end -------------------------------------------------------------------------------------

    def _finish(self) -> None:
        """Go on with what a loop does at the end of its `with` block."""
        if self._node.has_left or self._is_finishing:
            return
        if self._finish_task is None:
            self.trainer.sync.do_jobs()
            self._finish_task = self.trainer.finish(self._node)
        self._is_finishing = True
        wait_s = next(self._finish_task, None)
        self._is_finishing = False
        if wait_s is not None:
            self._world.after(wait_s, self._finish)

    def end(self) -> WorkloadResult:
        """Finish the loop after its node has ended, as leaving the `with` block does, and evaluate the model."""
        self._generation += 1
        trainer = self.trainer
        steps = self.trainer.steps
        is_finite = trainer.replica.store.is_finite()
        if is_finite and self._finish_task is None:
            trainer.sync.sync_now()
        elif is_finite and not self._is_finishing:
            for _ in self._finish_task or ():  # the node has ended, so these waits can be skipped
                pass
        self.close()
        if not is_finite:
            return WorkloadResult(steps, steps)  # a user's loop counts each step as one sample
        loss, accuracy = self._loop.evaluate()
        failed_share = trainer.replica.counts.failed_share
        # `evaluated_samples` is 1 to mark the model as evaluated, and `x` is None: the parameters are not available.
        return WorkloadResult(steps, steps, -1.0 if accuracy is None else accuracy, 1, None, failed_share, loss)

    def close(self) -> None:
        """Remove the hooks, and close the files of downloads."""
        self._hooks.close()
        if self._finish_task is not None and not self._is_finishing:
            self._finish_task.close()
        self.trainer.close()
