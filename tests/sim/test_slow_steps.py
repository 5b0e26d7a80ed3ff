"""Tests that members stop after their shared budget of steps, for step durations from a millisecond to a minute.

Members count only finished steps, so each member may be in the middle of one extra step when the budget is reached.
Their information about each other is up to STALENESS_S old, so any count may also be off by the steps made in that
time.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SWARM, SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface.messages import Phase, Status

STALENESS_S = 2.0
RUN_S_MIN = 20.0
MEMBER_STEPS_MIN = 8  # a run lasts at least this many steps of the median member


class UserLoopWorkers(IdleWorkers):
    """Workers that answer peers even during a step, as a node does when it runs alongside a user's training loop."""

    _rest_of_step_s = 0.0  # type: ignore[assignment]


class StepCountRun:
    """A swarm with a shared budget of steps, like `steps` in `gossip.torch.join`. The batch size is 1."""

    def __init__(self, steps_s: Sequence[float], seed: int = 1, share: float = 1.0, delay_s: float = 0.02) -> None:
        """Start one member for each step duration in `steps_s`. The step budget `steps` is divided by `share`."""
        median_step_s = sorted(steps_s)[len(steps_s) // 2]
        self.steps_per_s = sum(1 / step_s for step_s in steps_s)
        self.steps = round(self.steps_per_s * max(RUN_S_MIN, MEMBER_STEPS_MIN * median_step_s) / share)
        settings = SwarmSettings(
            samples_total=self.steps, batch=1, is_interval_auto=True, are_blocks_auto=True, checkpoint_every_s=10.0
        )
        self.swarm = SimSwarm(seed, settings, NetworkModel(delay_s=delay_s, jitter_s=0.01))
        self.swarm.checks_invariants = False
        self.repeated_steps = 0  # steps that a restarted member has lost since its checkpoint; they still count
        for number, step_s in enumerate(steps_s):
            self.add(f"n{number}", step_s)

    def add(self, name: str, step_s: float) -> SimNode:
        return self.swarm.add(name, ("n0",) if self.swarm.nodes else (), Timing(step_s=step_s), self.workers)

    def workers(self, machine: Machine) -> UserLoopWorkers:
        return UserLoopWorkers(self.swarm.world, machine, self.swarm.settings.every_steps, 1)

    @property
    def finished(self) -> int:
        """The true number of steps that all members have completed."""
        return sum(node.node.lifecycle.last_report.samples for node in self.swarm.nodes.values()) + self.repeated_steps

    @property
    def tolerance(self) -> float:
        return len(self.swarm.nodes) + STALENESS_S * self.steps_per_s

    def run_to(self, share: float) -> None:
        """Run until the fraction `share` of the steps is done, checking all progress estimates on the way."""
        timeout_s = 3 * self.steps / self.steps_per_s
        started_at = self.swarm.world.now()
        while self.finished < share * self.steps and self.swarm.alive():
            self.swarm.run(max(0.5, 0.13 * self.steps / self.steps_per_s))
            self.check_progress()
            assert self.swarm.world.now() < started_at + timeout_s, f"{self.finished} of {self.steps} steps"

    def check_progress(self) -> None:
        finished = self.finished
        for node in self.swarm.alive():
            if node.node.phase == Phase.TRAINING and node.node.lifecycle.last_report.steps:
                error = node.node.progress.fraction * self.steps - min(finished, self.steps)
                assert abs(error) <= self.tolerance, f"{node.name} is off by {error:.1f} steps at {finished}"

    def end(self) -> None:
        """Run to the end, and check that the total number of steps matches the budget."""
        self.run_to(1.0)
        assert self.swarm.run(
            30 + 2 * max(self.swarm.nodes[n].machine.timing.step_s for n in self.swarm.nodes), self.is_over
        )
        # A member's progress may lead the mean until it is averaged out, and half a step before the end counts as the
        # end (`ROUNDING` in model_progress.py). So one step may lack, however long steps take.
        missing_max = max(1, STALENESS_S * self.steps_per_s)
        assert -missing_max <= self.finished - self.steps <= self.tolerance, f"{self.finished} of {self.steps}"

    def is_over(self) -> bool:
        return not self.swarm.alive()


def step_durations(count: int, step_s: float, spread: float) -> list[float]:
    """Return `count` step durations between `step_s / spread` and `step_s`, shuffled."""
    steps_s = [step_s / spread ** (number / (count - 1)) for number in range(count)]
    random.Random(count).shuffle(steps_s)
    return steps_s


@pytest.mark.soak_except("2-1.0-0.001", "2-1.0-0.1", "2-1.0-4.0", "3-10.0-0.1", "5-10.0-20.0")
@pytest.mark.parametrize(
    ("count", "spread", "step_s"),
    [
        (2, 1.0, 4.0),
        (3, 10.0, 0.1),
        *(pytest.param(2, 1.0, step_s, marks=pytest.mark.slow) for step_s in (0.001, 0.1, 60.0)),
        *(pytest.param(5, 10.0, step_s, marks=pytest.mark.slow) for step_s in (0.01, 20.0)),
        pytest.param(10, 10.0, 1.0, marks=pytest.mark.slow),
    ],
)
def test_total_steps_match_budget(count: int, spread: float, step_s: float) -> None:
    """A member with slow steps reports its progress late.

    If its peers lowered their own estimates to match, the members would make up to twice the budgeted steps.
    """
    StepCountRun(step_durations(count, step_s, spread)).end()


@pytest.mark.parametrize(("steps_s", "steps"), [((0.2, 2.0), 24), ((1.5, 0.5, 1.5), 12), ((0.05, 1.0), 100)])
def test_short_run_counts_the_work_that_is_done_during_a_first_step(steps_s: tuple[float, ...], steps: int) -> None:
    """Until that step ends, a member has no speed of its own with which to compare its peers' claims."""
    swarm = SimSwarm(1, SwarmSettings(samples_total=steps, batch=1), NetworkModel(delay_s=0.001))
    for number, step_s in enumerate(steps_s):
        seeds = ("n0",) if number else ()
        swarm.add(f"n{number}", seeds, Timing(step_s=step_s), lambda m: UserLoopWorkers(swarm.world, m, 8, 1))
    assert swarm.run(15, lambda: not swarm.alive())
    made = sum(node.node.lifecycle.last_report.steps for node in swarm.nodes.values())
    assert steps <= made <= steps + len(steps_s) + 0.5 / min(steps_s)


@pytest.mark.slow
def test_no_work_is_lost_if_a_round_trip_takes_seconds() -> None:
    """A full link delays messages like that. The work under way must not pass for a false claim."""
    run = StepCountRun([0.05] * 4, share=0.25, delay_s=1.5)
    assert run.swarm.run(200, run.is_over)
    assert run.finished / run.steps == pytest.approx(1, abs=0.06)


def pause(run: StepCountRun) -> None:
    """Pause all members for the duration of three steps, with commands that the run's owner has signed."""
    swarm = run.swarm
    swarm.deliver_message("n1", swarm.owner.command(SWARM, 1, "pause", ""), b"c" * 32)
    swarm.run(3 * swarm.nodes["n1"].machine.timing.step_s)
    swarm.deliver_message("n0", swarm.owner.command(SWARM, 2, "resume", ""), b"c" * 32)


def join(run: StepCountRun) -> None:
    step_s = run.swarm.nodes["n0"].machine.timing.step_s
    run.add("late", step_s)
    run.steps_per_s += 1 / step_s


def crash(run: StepCountRun) -> None:
    run.swarm.kill("n1")


def restart(run: StepCountRun) -> None:
    """Crash a member, and restart it from its checkpoint one step later."""
    before = run.swarm.nodes["n1"]
    run.swarm.kill("n1")
    run.swarm.run(before.machine.timing.step_s)
    run.repeated_steps += before.node.lifecycle.last_report.samples - before.disk.samples
    run.swarm.restart("n1", timing=before.machine.timing, make_workers=run.workers)


@pytest.mark.soak_except("pause-4.0", "join-4.0", "crash-0.01", "restart-4.0")
@pytest.mark.slow
@pytest.mark.parametrize("step_s", [4.0, 0.01, 60.0])
@pytest.mark.parametrize("event", [pause, join, crash, restart])
def test_step_count_survives_pause_join_crash_and_restart(event: Callable[[StepCountRun], None], step_s: float) -> None:
    """The event occurs in the middle of the run, while steps are in progress."""
    run = StepCountRun(step_durations(4, step_s, 3.0))
    run.run_to(0.4)
    event(run)
    run.end()


def exaggerate_progress(status: Status) -> Status:
    return replace(status, samples=10**15, samples_per_s=9e11, swarm_samples=10**15, run_s=9e11, wants_end=True)


def report_no_progress(status: Status) -> Status:
    return replace(status, samples=0, swarm_samples=1, run_s=0.0)


@pytest.mark.parametrize("step_s", [4.0, pytest.param(20.0, marks=pytest.mark.slow)])
@pytest.mark.parametrize("lie", [exaggerate_progress, report_no_progress])
def test_liar_shifts_step_count_by_at_most_its_own_steps(lie: Callable[[Status], Status], step_s: float) -> None:
    """The lies start before any step is done. The liar's real steps may or may not be counted."""
    run = StepCountRun([step_s] * 5)
    run.swarm.falsify_status("n1", lie)
    liar = run.swarm.nodes["n1"]
    honest = [node for name, node in run.swarm.nodes.items() if name != "n1"]
    while run.finished < 0.8 * run.steps:
        run.swarm.run(1.3 * step_s)
        assert all(node.node.phase == Phase.TRAINING for node in honest), [node.engine.finished for node in honest]
        if run.finished > run.steps / 4:
            error = [node.node.progress.fraction * run.steps - run.finished for node in honest]
            assert max(map(abs, error)) <= run.tolerance + liar.node.lifecycle.last_report.samples, error


@pytest.mark.soak_except("steps_s0", "steps_s1")
@pytest.mark.slow
@pytest.mark.parametrize("steps_s", [(20.0, 20.0), (6.0, 50.0), (60.0,) * 4])
def test_final_averaging_waits_for_steps_in_progress(steps_s: tuple[float, ...]) -> None:
    """Otherwise members would leave with different models before slow peers could answer."""
    swarm = SimSwarm(1, SwarmSettings(samples_total=round(400 * sum(1 / step_s for step_s in steps_s)), batch=1))
    for number, step_s in enumerate(steps_s):
        swarm.add(f"n{number}", ("n0",) if number else (), Timing(step_s=step_s))
    assert swarm.run(1_500, lambda: not swarm.alive())
    assert all(node.node.ending.outcome.digest for node in swarm.nodes.values())


@pytest.mark.slow
def test_newcomer_during_first_step_learns_elapsed_time() -> None:
    """A node joins before any step has finished, and must still adopt the elapsed run time.

    If it started counting from 0, it would pull down its peer's estimate, and the run would exceed its time limit.
    """
    swarm = SimSwarm(1, SwarmSettings(time_s=300.0, batch=1))
    swarm.add(
        "n0", (), Timing(step_s=60.0), lambda machine: UserLoopWorkers(swarm.world, machine, every_steps=8, batch=1)
    )
    swarm.run(40)
    swarm.add(
        "n1",
        ("n0",),
        Timing(step_s=60.0),
        lambda machine: UserLoopWorkers(swarm.world, machine, every_steps=8, batch=1),
    )
    assert swarm.run(130, lambda: swarm.nodes["n1"].node.lifecycle.last_report.steps == 1)
    swarm.run(2)  # until the next offer of progress
    assert swarm.nodes["n1"].node.progress.samples == sum(
        node.node.lifecycle.last_report.steps for node in swarm.alive()
    )
    assert swarm.run(400, lambda: not swarm.alive())
    assert 300 <= swarm.world.now() < 310
