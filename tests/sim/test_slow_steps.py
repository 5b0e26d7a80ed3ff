"""Tests the swarm's step count for step durations from a millisecond to a minute, as in large models.

Only finished steps count, so the final count may be too high by one step per member. Members' information about each
other is up to STALENESS_S old, so any count may also be off by the steps made in that time.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import Phase, Status
from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SWARM, SimNode, SimSwarm, SwarmSettings

STEPS_S = (0.001, 0.01, 0.1, 1.0, 4.0, 20.0, 60.0)
NEWS_S = 2.0
SECONDS = 20.0
STEPS_EACH = 8  # a run lasts at least this many steps of the median member


class BesideTheLoop(IdleWorkers):
    """Workers that answer peers during a step, as the node beside a user's training loop does."""

    _rest_of_step_s = 0.0  # type: ignore[assignment]


class Count:
    """A swarm with a shared budget of steps, like `steps` in `gossip.torch.join`. The batch size is 1."""

    def __init__(self, steps_s: Sequence[float], seed: int = 1, share: float = 1.0) -> None:
        """Start one member for each step duration in `steps_s`. The step budget is divided by `share`."""
        ordinary_s = sorted(steps_s)[len(steps_s) // 2]
        self.per_s = sum(1 / step_s for step_s in steps_s)
        self.steps = round(self.per_s * max(SECONDS, STEPS_EACH * ordinary_s) / share)
        settings = SwarmSettings(
            samples_total=self.steps, batch=1, is_every_free=True, are_blocks_free=True, checkpoint_every_s=10.0
        )
        self.swarm = SimSwarm(seed, settings, NetworkModel(delay_s=0.02, jitter_s=0.01))
        self.swarm.is_checked = False
        self.lost = 0  # steps of members that crashed and came back: counted, and made again
        for number, step_s in enumerate(steps_s):
            self.add(f"n{number}", step_s)

    def add(self, name: str, step_s: float) -> SimNode:
        return self.swarm.add(name, ("n0",) if self.swarm.nodes else (), Timing(step_s=step_s), self.workers)

    def workers(self, machine: Machine) -> BesideTheLoop:
        return BesideTheLoop(self.swarm.world, machine, self.swarm.settings.every_steps, 1)

    @property
    def finished(self) -> int:
        return sum(node.node.life.done.samples for node in self.swarm.nodes.values()) + self.lost

    @property
    def tolerance(self) -> float:
        return len(self.swarm.nodes) + NEWS_S * self.per_s

    def run_to(self, share: float) -> None:
        """Run until the fraction `share` of the steps is done, checking all progress estimates on the way."""
        ends_s = 3 * self.steps / self.per_s
        began = self.swarm.world.now()
        while self.finished < share * self.steps and self.swarm.alive():
            self.swarm.run(max(0.5, 0.13 * self.steps / self.per_s))
            self.check_readings()
            assert self.swarm.world.now() < began + ends_s, f"{self.finished} of {self.steps} steps"

    def check_readings(self) -> None:
        finished = self.finished
        for node in self.swarm.alive():
            if node.node.phase == Phase.TRAINING and node.node.life.done.steps:
                off = node.node.progress.fraction * self.steps - min(finished, self.steps)
                assert abs(off) <= self.tolerance, f"{node.name} is off by {off:.1f} steps at {finished}"

    def end(self) -> None:
        self.run_to(1.0)
        assert self.swarm.run(
            30 + 2 * max(self.swarm.nodes[n].machine.pace.step_s for n in self.swarm.nodes), self.over
        )
        assert -NEWS_S * self.per_s <= self.finished - self.steps <= self.tolerance, f"{self.finished} of {self.steps}"

    def over(self) -> bool:
        return not self.swarm.alive()


def speeds(count: int, step_s: float, spread: float) -> list[float]:
    """Return `count` step durations between `step_s / spread` and `step_s`, shuffled."""
    steps_s = [step_s / spread ** (number / (count - 1)) for number in range(count)]
    random.Random(count).shuffle(steps_s)
    return steps_s


@pytest.mark.parametrize(
    ("count", "spread", "step_s"),
    [
        (2, 1.0, 4.0),
        (3, 10.0, 0.1),
        *(pytest.param(2, 1.0, step_s, marks=pytest.mark.slow) for step_s in STEPS_S if step_s != 4.0),
        *(pytest.param(5, 10.0, step_s, marks=pytest.mark.slow) for step_s in STEPS_S),
        *(pytest.param(10, spread, 1.0, marks=pytest.mark.slow) for spread in (1.0, 10.0)),
    ],
)
def test_members_share_the_steps(count: int, spread: float, step_s: float) -> None:
    """If slow members held back each other's progress estimates, they would make up to twice the budgeted steps."""
    Count(speeds(count, step_s, spread)).end()


def pause(played: Count) -> None:
    """Have the owner pause the swarm for the duration of three steps."""
    swarm = played.swarm
    swarm.tell("n1", swarm.owner.command(SWARM, 1, "pause", ""), b"c" * 32)
    swarm.run(3 * swarm.nodes["n1"].machine.pace.step_s)
    swarm.tell("n0", swarm.owner.command(SWARM, 2, "resume", ""), b"c" * 32)


def join(played: Count) -> None:
    step_s = played.swarm.nodes["n0"].machine.pace.step_s
    played.add("late", step_s)
    played.per_s += 1 / step_s


def die(played: Count) -> None:
    played.swarm.kill("n1")


def restart(played: Count) -> None:
    """Crash a member, and restart it from its checkpoint one step later."""
    before = played.swarm.nodes["n1"]
    played.swarm.kill("n1")
    played.swarm.run(before.machine.pace.step_s)
    played.lost += before.node.life.done.samples - before.disk.samples
    played.swarm.restart("n1", pace=before.machine.pace, make_workers=played.workers)


@pytest.mark.parametrize(
    "step_s", [4.0, *(pytest.param(step_s, marks=pytest.mark.slow) for step_s in (0.01, 0.1, 60.0))]
)
@pytest.mark.parametrize("event", [pause, join, die, restart])
def test_the_count_outlasts(event: Callable[[Count], None], step_s: float) -> None:
    """The event occurs in the middle of the run, while steps are in progress."""
    played = Count(speeds(4, step_s, 3.0))
    played.run_to(0.4)
    event(played)
    played.end()


def all_at_once(status: Status) -> Status:
    return replace(status, samples=10**15, samples_per_s=9e11, swarm_samples=10**15, run_s=9e11, wants_end=True)


def nothing_done(status: Status) -> Status:
    return replace(status, samples=0, swarm_samples=1, run_s=0.0)


@pytest.mark.parametrize("step_s", [4.0, pytest.param(60.0, marks=pytest.mark.slow)])
@pytest.mark.parametrize("lie", [all_at_once, nothing_done])
def test_one_liar_moves_nobodys_count_by_more_than_its_own(lie: Callable[[Status], Status], step_s: float) -> None:
    """The lies start before any step is done. The liar's real steps may or may not be counted."""
    played = Count([step_s] * 5)
    played.swarm.lie("n1", lie)
    liar, honest = played.swarm.nodes["n1"], [node for name, node in played.swarm.nodes.items() if name != "n1"]
    while played.finished < 0.8 * played.steps:
        played.swarm.run(1.3 * step_s)
        assert all(node.node.phase == Phase.TRAINING for node in honest), [node.engine.finished for node in honest]
        if played.finished > played.steps / 4:
            off = [node.node.progress.fraction * played.steps - played.finished for node in honest]
            assert max(map(abs, off)) <= played.tolerance + liar.node.life.done.samples, off


class Averages(IdleWorkers):
    """Workers that answer only between steps, and count the exchanges after training has stopped."""

    averaged = 0
    has_stopped = False

    def submit(self, effect: ev.Effect) -> None:
        self.has_stopped |= isinstance(effect, ev.StopTraining)
        super().submit(effect)

    def _answer_to(self, effect: ev.Effect) -> ev.Input | None:
        if self.has_stopped and isinstance(effect, ev.Respond | ev.Apply):
            self.averaged += 1
        return super()._answer_to(effect)


@pytest.mark.parametrize(
    "steps_s", [(20.0, 20.0), *(pytest.param(case, marks=pytest.mark.slow) for case in ((6.0, 50.0), (60.0,) * 4))]
)
def test_the_last_averaging_waits_for_steps_under_way(steps_s: tuple[float, ...]) -> None:
    """Otherwise members would leave with different models before slow peers could answer."""
    swarm = SimSwarm(1, SwarmSettings(samples_total=round(400 * sum(1 / step_s for step_s in steps_s)), batch=1))
    workers: list[Averages] = []

    def make(machine: Machine) -> Averages:
        workers.append(Averages(swarm.world, machine, 8, 1))
        return workers[-1]

    for number, step_s in enumerate(steps_s):
        swarm.add(f"n{number}", ("n0",) if number else (), Timing(step_s=step_s), make)
    assert swarm.run(1_500, lambda: not swarm.alive())
    assert all(each.averaged >= 2 for each in workers), [each.averaged for each in workers]


def test_a_newcomer_in_the_first_step_knows_how_long_the_run_has_gone_on() -> None:
    """No step is done yet. If the newcomer's run time started at 0, it would hold back the others' clocks."""
    swarm = SimSwarm(1, SwarmSettings(time_s=300.0, batch=1))
    swarm.add("n0", (), Timing(step_s=60.0), lambda machine: BesideTheLoop(swarm.world, machine, 8, 1))
    swarm.run(40)
    swarm.add("n1", ("n0",), Timing(step_s=60.0), lambda machine: BesideTheLoop(swarm.world, machine, 8, 1))
    assert swarm.run(130, lambda: swarm.nodes["n1"].node.life.done.steps == 1)
    assert swarm.nodes["n1"].node.progress.samples == sum(node.node.life.done.steps for node in swarm.alive())
    assert swarm.run(400, lambda: not swarm.alive())
    assert 300 <= swarm.world.now() < 310
