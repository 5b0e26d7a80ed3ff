"""A night of spot machines: a randomised fault test of how users' loops save and resume. One seed decides all of it.

Members and whole swarms are killed, with or without notice. They return in random order after seconds or hours, some
with a wiped disk. All share a secret, as members of `gossip run --secret` do. A night requires:

- Progress is never credited to weights that lack it (night_recipe.py).
- A total outage loses at most one interval between saves.
- A member resumes no earlier than its save, and soon takes the model of a member that is far ahead.
- All members end with one model, of the recipe's quality.
"""

import math
import random
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from gossip.errors import InvariantError
from gossip.loop.arguments import describe_run
from gossip.sim.exchange_audit import require
from gossip.sim.machine import Timing
from gossip.sim.network import NetworkModel
from gossip.sim.night_members import NightLoop, SavingLoops
from gossip.sim.night_recipe import LOSS_RATIO_MAX, UNEARNED_SHARE_MAX, Recipe
from gossip.sim.swarm import SimNode, SimSwarm
from gossip.sim.trial import TrialFailed
from gossip.sim.trial_members import Kind
from gossip.sim.user_loops import UserLoop
from gossip.swarm.protocol.connections.links import RETRY_MAX_S
from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.newcomers.resuming import PROGRESS_LAG_MAX

STEPS = 400
STEP_S = 0.5  # of the fastest machines; the slowest take half as long again
FIRST = "n0"
# No fault comes after the first share of the run, and absent members return at once after the second. One that returns
# to a finished run would find nobody.
FAULTS_UNTIL, RETURNS_BY = 0.65, 0.75
FAULTS_MAX = 16
TOTAL_SHARE, WIPED_SHARE = 0.4, 0.3  # of the faults, and of the killed members
COUNTING_S = 1.5  # a save waits for a step's end, and lacks the peers' steps that are still being counted
# A member may train this share of the run behind another for so long. One that knows nobody must wait to be dialed.
FAR_BEHIND, FAR_BEHIND_S_MAX = 0.1, 1.5 * RETRY_MAX_S + 5
END_WITHIN_S = 3 * STEPS * STEP_S


@dataclass(frozen=True, slots=True, kw_only=True)
class NightReport:
    """The figures of a night that has passed."""

    seed: int
    kind: Kind
    has_own_checkpoints: bool
    faults: dict[str, int]
    lost_s: float  # the most training that a total outage has cost
    unearned: float  # the most that a member's progress was ahead of its weights, as a share of the run
    loss_ratio: float  # the final loss over the recipe's on one machine


def run_night(seed: int) -> NightReport:
    """Run one night and return its figures. Raises TrialFailed if a requirement is missed."""
    night = _Night(seed)
    try:
        return night.run()
    except InvariantError as error:
        history = "\n".join(night.history)
        raise TrialFailed(f"{error}\n{history}\nto see it again: gossip simulate --night --seed {seed}") from error


class _Night:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._rng = rng = random.Random(f"night {seed}")
        self._kind = rng.choice([Kind.SMALL, Kind.MEDIUM, Kind.STREAMED])
        self._has_own_checkpoints = rng.random() < 0.5
        self._recipe = Recipe(self._kind.dim, STEPS)
        self._processes: dict[str, NightLoop] = {}  # the latest of each member
        self._loops = SavingLoops(self._new_loop, rng.uniform(3, 30) if self._has_own_checkpoints else math.inf)
        description = describe_run(self._loops.model, STEPS, "night", "members")
        settings = replace(description.program_settings(self._loops.fragments), **self._loops.settings)
        network = NetworkModel(delay_s=rng.choice([0.0005, 0.02, 0.1]), jitter_s=0.01)
        self._swarm = SimSwarm(seed, settings, network)
        self._swarm.max_events_per_node = 0
        self._swarm.on_event = self._on_event
        self._swarm.on_end = self._on_end
        self._members = [f"n{number}" for number in range(rng.randint(2, 4))]  # without those that lost their keys
        self._next_number = len(self._members)
        self._returns_at = {name: rng.uniform(0, 3) if name != FIRST else 0.0 for name in self._members}
        self._wiped: set[str] = set()  # absent members that have nothing left
        self._progress: dict[str, float] = {}  # of the running members, at their last steps
        self._behind_since: dict[str, float] = {}
        self._records: list[tuple[float, float]] = []  # (time, progress) of each furthest step since the last outage
        self._faults: Counter[str] = Counter()
        self._lost_s = self._unearned = 0.0
        self.history = [f"seed {seed}, {self._kind.value}, own checkpoints: {self._has_own_checkpoints}"]

    def run(self) -> NightReport:
        swarm, rng = self._swarm, self._rng
        with self._loops.attached(swarm):
            for _ in range(FAULTS_MAX):
                self._run(rng.uniform(0, 6) if rng.random() < 0.4 else rng.uniform(6, 15), FAULTS_UNTIL)
                if self._furthest > FAULTS_UNTIL:
                    break
                self._cause_fault()
            self._run(END_WITHIN_S)
            require(not (swarm.alive() or self._returns_at), f"the run must end within {END_WITHIN_S:.0f} s")
        return NightReport(
            seed=self._seed,
            kind=self._kind,
            has_own_checkpoints=self._has_own_checkpoints,
            faults=dict(sorted(self._faults.items())),
            lost_s=self._lost_s,
            unearned=self._unearned,
            loss_ratio=self._check_final_models(),
        )

    @property
    def _furthest(self) -> float:
        return max(self._progress.values(), default=0.0)

    def _note(self, line: str) -> None:
        self.history.append(f"{self._swarm.world.now():10.2f} {line}")

    def _run(self, seconds: float, progress_max: float = math.inf) -> None:
        """Let members return and train, for this long or until the run has come so far."""
        swarm = self._swarm
        until = swarm.world.now() + seconds
        while swarm.world.now() < until and self._furthest <= progress_max and (swarm.alive() or self._returns_at):
            for name, returns_at in list(self._returns_at.items()):
                if (returns_at <= swarm.world.now() or self._furthest > RETURNS_BY) and self._can_start(name):
                    self._start(name)
            swarm.run(0.25)

    # -- Members ---------------------------------------------------------------------------------------

    def _new_loop(self, number: int) -> UserLoop:
        name, rng = f"n{number}", np.random.default_rng(self._rng.getrandbits(63))
        self._processes[name] = NightLoop(self._kind, self._recipe, rng, partial(self._on_step, name))
        return self._processes[name].loop

    def _is_new(self, name: str) -> bool:
        return name in self._wiped or name not in self._swarm.nodes

    def _can_start(self, name: str) -> bool:
        """Return whether a member gets past its handshake. One with an empty disk knows only the first's address."""
        running = [node.name for node in self._swarm.alive()]
        if name == FIRST:
            return True
        return FIRST in running if self._is_new(name) else bool(running or self._loops.saves[name].furthest)

    def _start(self, name: str) -> None:
        swarm, rng = self._swarm, self._rng
        del self._returns_at[name]
        timing = Timing(step_s=STEP_S * rng.uniform(1, 1.5), offer_bytes=self._kind.dim // 2)
        workers = partial(self._loops.workers, swarm.world, shard=0, order_seed=rng.getrandbits(63))
        if not self._is_new(name):
            self._note(f"{name} returns with a save at {self._saved(name):.1%}")
            swarm.restart(name, timing=timing, make_workers=workers)
            return
        self._wiped.discard(name)
        if name != FIRST and name in swarm.nodes:  # only the first member's key follows from the secret
            self._members.remove(name)
            self._members.append(name := f"n{self._next_number}")
            self._next_number += 1
        self._note(f"{name} starts with an empty disk")
        swarm.add(name, () if name == FIRST else (FIRST,), timing, workers, offset_s=rng.uniform(0, 1e4))

    def _saved(self, name: str) -> float:
        save = self._loops.saves[name].furthest if name in self._loops.saves else None
        return save.samples / STEPS if save else 0.0

    def _on_event(self, name: str, event: str, fields: dict[str, object]) -> None:
        if event in ("training", "far_behind", "state_received", "state_given_up", "settling", "leaving"):
            self._note(f"{name} {event} {fields}")

    def _on_end(self, node: SimNode) -> None:
        self._loops.save(node.name)
        self._loops.running[node.name].end()
        self._progress.pop(node.name, None)

    # -- Faults ----------------------------------------------------------------------------------------

    def _cause_fault(self) -> None:
        swarm, rng = self._swarm, self._rng
        if not (running := [node.name for node in swarm.alive()]):
            return
        victims = rng.sample(running, len(running) if rng.random() < TOTAL_SHARE else 1)
        spared = self._spared_disks(running)
        notice_share = rng.choice([0.0, 0.5, 1.0])
        for name in victims:
            self._kill(name, has_notice=rng.random() < notice_share)
            if name not in spared and rng.random() < WIPED_SHARE:
                self._wipe(name)
        if not swarm.alive():
            self._check_loss()
            swarm.run(rng.choice([1.0, 1.0, 8 * 3600.0]))
        for name in victims:
            self._returns_at[name] = swarm.world.now() + 10 ** rng.uniform(-0.2, 2)

    def _spared_disks(self, running: list[str]) -> list[str]:
        """Return whose disks must stay. No way of saving makes up for the loss of all that had the furthest weights."""
        trained = {
            name: self._recipe.share_trained(self._processes[name].x)
            for name in running
            if name in self._progress and self._swarm.nodes[name].node.phase == Phase.TRAINING
        }
        furthest = max(map(self._recipe.share_trained, (self._processes[name].x for name in running)))
        holders = [name for name in trained if trained[name] >= furthest - 1 / STEPS]
        return [self._rng.choice(holders)] if holders else running

    def _kill(self, name: str, *, has_notice: bool) -> None:
        node = self._swarm.nodes[name]
        self._faults[fault := "stop" if has_notice else "kill"] += 1
        self._note(f"{fault} {name} at {self._progress.pop(name, 0.0):.1%}")
        (self._swarm.stop if has_notice else self._swarm.kill)(name)
        node.disk.steps = node.disk.samples = node.node.lifecycle.last_report.steps  # as its log says
        self._behind_since.pop(name, None)

    def _wipe(self, name: str) -> None:
        self._faults["wipe"] += 1
        self._note(f"wipe {name}")
        self._loops.wipe(name, keeps_programs_checkpoint=self._rng.random() < 0.5)
        if self._loops.saves[name].furthest is None:  # otherwise the program's checkpoint has the member's key
            self._wiped.add(name)

    # -- Requirements ----------------------------------------------------------------------------------

    def _on_step(self, name: str, progress: float) -> None:
        now, trained = self._swarm.world.now(), self._recipe.share_trained(self._processes[name].x)
        self._unearned = max(self._unearned, progress - trained)
        require(
            progress - trained <= UNEARNED_SHARE_MAX,
            f"progress must belong to the weights, but {name} is at {progress:.1%} with weights of {trained:.1%}",
        )
        if name not in self._progress:
            require(
                progress >= self._saved(name) - PROGRESS_LAG_MAX,
                f"{name} must not resume at {progress:.1%}, before its save at {self._saved(name):.1%}",
            )
        self._progress[name] = progress
        if progress > self._furthest - FAR_BEHIND:
            self._behind_since.pop(name, None)
        elif now > self._behind_since.setdefault(name, now) + FAR_BEHIND_S_MAX:
            require(False, f"{name} must take the model at {self._furthest:.1%}, but trains on at {progress:.1%}")
        if not self._records or progress > self._records[-1][1]:
            self._records.append((now, progress))
        self._loops.on_step(name)

    def _check_loss(self) -> None:
        """Check for how long the swarm had been getting further than the furthest save."""
        saved = max(map(self._saved, self._members))
        times = [at for at, progress in self._records if progress > saved]
        lost_s = float(np.minimum(np.diff(times), 2 * STEP_S).sum())  # in a longer gap, nobody got further
        self._records = []
        self._faults["outage"] += 1
        self._lost_s = max(self._lost_s, lost_s)
        self._note(f"total outage; the furthest save is at {saved:.1%}")
        require(
            lost_s <= self._loops.interval_s + COUNTING_S,
            f"a total outage must lose at most one interval of {self._loops.interval_s:g} s, not {lost_s:.1f} s",
        )

    def _check_final_models(self) -> float:
        """Check that all have one good model, and return its loss over the recipe's."""
        outcomes = {name: self._swarm.nodes[name].node.ending.outcome for name in self._members}
        models = [self._processes[name].x for name in self._members]
        is_common = all(outcome and outcome.digest for outcome in outcomes.values())
        require(
            is_common and all(np.array_equal(x, models[0]) for x in models),
            f"all members must end with the same model: {outcomes}",
        )
        ratio = self._recipe.loss(models[0]) / self._recipe.expected_loss
        require(ratio <= LOSS_RATIO_MAX, f"the model must have the recipe's quality, not {ratio:.2f} times its loss")
        return ratio
