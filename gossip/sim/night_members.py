"""The members of a night of spot machines (night.py): users' loops that save to a simulated disk, and resume from it.

They save by the rules of loop/saving/folder_checkpoint.py. Its files, and the search for them, are tested only live.
"""

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.loop.model.user_model import UserModel
from gossip.loop.saving.folder_checkpoint import is_worth_saving, save_interval_s
from gossip.loop.sync.gradient_pairs import GradientPairs
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.sim.array_model import ArrayModel, ArrayTensors
from gossip.sim.machine import Machine
from gossip.sim.night_recipe import Recipe
from gossip.sim.trial_members import Kind
from gossip.sim.user_loops import LoopWorkers, Score, UserLoop, UserLoops
from gossip.sim.world import World
from gossip.swarm.protocol.resume_state import model_samples


@dataclass(frozen=True, slots=True)
class Save:
    """A checkpoint of a loop."""

    read: Callable[[Blocks], Vector]
    steps: int
    notes: dict[str, Any]  # the protocol's state
    policy: dict[str, Any]

    @property
    def samples(self) -> float:
        """How far its weights have come, in the recipe's steps."""
        return model_samples(self.notes, self.steps)


@dataclass(slots=True)
class Saves:
    """What a member keeps from one process to the next."""

    in_run_folder: Save | None = None
    of_program: Save | None = None

    @property
    def furthest(self) -> Save | None:
        return max(filter(None, (self.of_program, self.in_run_folder)), key=lambda save: save.samples, default=None)


class NightLoop:
    """One process of a member: the recipe's loop in NumPy. `on_step` gets the run's progress before each step."""

    def __init__(self, kind: Kind, recipe: Recipe, rng: np.random.Generator, on_step: Callable[[float], None]) -> None:
        self.x = recipe.start.copy()
        self._recipe = recipe
        self._rng = rng
        self._on_step = on_step
        model = UserModel(
            names=(f"x {self.x.size}",),
            tensors=ArrayTensors(self.x),
            device=ArrayModel(self.x) if kind is Kind.STREAMED else None,
            differences=kind is not Kind.SMALL,
        )
        self.loop = UserLoop(model, self._hook, self._step, lambda: Score(recipe.loss(self.x)))

    def _hook(
        self,
        controls: Callable[[], tuple[float, float]],
        after_step: Callable[[], None],
        pairs: Callable[[], GradientPairs],
    ) -> ExitStack:
        self._controls, self._after_step, self._pairs = controls, after_step, pairs()
        self._pairs.enable(is_adaptive=False)
        return ExitStack()

    def _step(self, progress: float) -> None:
        self._on_step(progress)
        gradient = self.x - self._recipe.noisy_target(self._rng)
        if self._pairs.wants_gradient:
            self._pairs.on_gradient(lambda: gradient)
        self.x -= np.float32(self._controls()[0] * self._recipe.learning_rate) * gradient
        self._after_step()


class SavingLoops(UserLoops):
    """Loops that save regularly, and restart from their furthest save.

    Args:
        make_loop: Creates the loop of the node with this number.
        program_every_s: The time between the program's own checkpoints; infinite if it makes none.
    """

    def __init__(self, make_loop: Callable[[int], UserLoop], program_every_s: float) -> None:
        super().__init__(make_loop)
        self.saves: dict[str, Saves] = {}  # by node
        self._size_bytes = 4 * self.parameters
        self.interval_s = save_interval_s(self._size_bytes)
        self._program_every_s = program_every_s
        self._saved_at: dict[str, float] = {}  # or when the process made its first step
        self._program_saved_at: dict[str, float] = {}
        self._downloads: dict[str, int] = {}  # the trainer's count at the last save

    def on_step(self, name: str) -> None:
        """Make the saves that are due."""
        now = self._swarm.world.now()
        has_downloaded = self.running[name].trainer.downloads > self._downloads[name]
        interval_s = save_interval_s(self._size_bytes, has_downloaded=has_downloaded)
        if now >= self._saved_at.setdefault(name, now) + interval_s:
            self.save(name)
        if now >= self._program_saved_at.setdefault(name, now) + self._program_every_s:
            self._program_saved_at[name], self.saves[name].of_program = now, self._snapshot(name)

    def save(self, name: str) -> None:
        """Save in the run folder, unless the member has no model of the run, or has not got past `join`."""
        if name not in self._saved_at or not self._swarm.nodes[name].node.lifecycle.has_state:
            return
        self._saved_at[name], self._downloads[name] = self._swarm.world.now(), self.running[name].trainer.downloads
        saves, save = self.saves[name], self._snapshot(name)
        if is_worth_saving(save.samples, saves.in_run_folder.samples if saves.in_run_folder else 0.0):
            saves.in_run_folder = save

    def wipe(self, name: str, *, keeps_programs_checkpoint: bool) -> None:
        """Delete a dead member's run folder."""
        self.saves[name] = Saves(of_program=self.saves[name].of_program if keeps_programs_checkpoint else None)
        shutil.rmtree(self._folder / name, ignore_errors=True)

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> LoopWorkers:
        self._downloads[machine.name] = 0
        self._saved_at.pop(machine.name, None)
        self._program_saved_at.pop(machine.name, None)
        if save := self.saves.setdefault(machine.name, Saves()).furthest:
            machine.disk.save(save.steps, save.steps, save.notes, world.now())
        else:
            machine.disk.protocol_state = {}
        workers = super().workers(world, machine, shard, order_seed)
        # With a shared secret, the first member cannot tell a new run from an empty disk.
        secret = {"has_shared_secret": True, "may_have_lost_run": machine.disk.belongs_to_founder}
        self._swarm.settings_by_node[machine.name] |= secret
        return workers

    def _new_trainer(self, model: UserModel, machine: Machine, seed: int) -> LoopAsTrainer:
        trainer = LoopAsTrainer(model, seed, machine.disk.steps, clock=self._swarm.world.now)
        if save := self.saves[machine.name].furthest:
            trainer.policy.restore(save.policy)
            trainer.load(save.read)
        return trainer

    def _snapshot(self, name: str) -> Save:
        trainer = self.running[name].trainer
        blocks = np.arange(self.model.storage_format.blocks, dtype=np.int32)
        weights = trainer.sync.whole.reader()(blocks).copy()
        notes = self._swarm.nodes[name].engine.state_dict()
        return Save(lambda wanted: weights[wanted], trainer.steps, notes, trainer.policy.state())
