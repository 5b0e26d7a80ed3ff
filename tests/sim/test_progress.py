"""Tests how nodes estimate the run's progress and agree on its end, with honest members and with one lying member.

Each node estimates the progress from its peers' status reports, and derives its learning rate from it. The phase of the
final averaging is called SETTLING.
"""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from gossip.builtin.training.schedule import learning_rate_at
from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Phase, Status
from gossip.swarm.protocol.run_state.model_progress import OFFER_SHARE
from gossip.swarm.protocol.run_state.progress import EVALUATIONS

STEP_S = 0.02
SAMPLES_PER_S = 32 / STEP_S  # the throughput of one node, at a batch size of 32
# The reason that a node gives if its own progress estimate had not quite reached the end.
ENDED_BY_MAJORITY = "the run is over: most members have ended the run"


def total_samples(swarm: SimSwarm) -> int:
    """Return the true number of samples that all nodes, including crashed nodes, have trained on."""
    return sum(node.node.lifecycle.last_report.samples for node in swarm.nodes.values())


def training_nodes(swarm: SimSwarm) -> list[SimNode]:
    return [node for node in swarm.alive() if node.node.phase == Phase.TRAINING]


def learning_rate(node: SimNode) -> float:
    return learning_rate_at(node.node.progress.fraction, peak=1.0, warmup=0.03)


def start_swarm(count: int, seed: int, settings: SwarmSettings, spread: float = 1.0) -> SimSwarm:
    """Start `count` nodes that join through earlier nodes. Their speeds differ by a factor of up to `spread`."""
    rng = random.Random(seed)
    swarm = SimSwarm(seed, settings, NetworkModel(delay_s=0.02, jitter_s=0.01))
    for number in range(count):
        timing = Timing(step_s=STEP_S * spread ** rng.random())
        swarm.add(f"n{number}", (f"n{number // 2}",) if number else (), timing)
    return swarm


# -- Progress estimates ------------------------------------------------------------------------------------


@pytest.mark.soak_except("4-1")
@pytest.mark.slow
@pytest.mark.parametrize(("count", "seed"), [(4, 1), (10, 2), (16, 1), (64, 1)])
def test_progress_estimate_is_accurate_under_churn_and_unequal_speeds(count: int, seed: int) -> None:
    """Every estimate is within 1 % of the run from the truth, and within 1.5 % of every other estimate.

    With 64 nodes it may be half as much again, since it takes longer until all know how many they are.
    """
    total = int(count * 200 * SAMPLES_PER_S * 0.4)  # about 200 s at the members' mean speed
    # Work is passed on in shares. A slow member may lag by two of them, while a fast one leads by one.
    bound = 2 * OFFER_SHARE * (1 if count < 64 else 1.5)
    swarm = start_swarm(count, seed, SwarmSettings(samples_total=total), spread=10)
    rng = random.Random(seed)
    swarm.run(60 if count < 64 else 100)  # until every node has heard of every other
    for round_ in range(4 if count < 64 else 1):
        swarm.kill(rng.choice([node.name for node in swarm.alive()]))
        swarm.add(f"j{round_}", (swarm.alive()[0].name,), Timing(step_s=STEP_S * 10 ** rng.random()))
        swarm.run(20)
        true_samples = total_samples(swarm)
        errors = [(node.node.progress.samples - true_samples) / total for node in training_nodes(swarm)]
        assert max(map(abs, errors)) < bound and max(errors) - min(errors) < 1.5 * bound, (round_, errors)
        run_s = [node.node.progress.run_s - swarm.world.now() for node in training_nodes(swarm)]
        assert max(map(abs, run_s)) < 1.5


@pytest.mark.soak
def test_newcomer_adopts_swarms_learning_rate() -> None:
    """Newcomers join at 50 % and 75 % of a two-minute run, and are compared after their own warm-up.

    Members pass on their work in steps of 0.5 % of the run, which at 75 % change the rate by 4 %.
    """
    swarm = start_swarm(4, 3, SwarmSettings(samples_total=int(4 * 120 * SAMPLES_PER_S)))
    for share in (0.5, 0.75):
        assert swarm.run(300, lambda share=share: swarm.nodes["n0"].node.progress.fraction >= share)
        newcomer = swarm.add(f"j{share}", ("n2",), Timing(step_s=STEP_S))
        assert swarm.run(5, lambda newcomer=newcomer: newcomer.node.phase == Phase.TRAINING)
        swarm.run(2 * 8 * STEP_S)  # the newcomer's warm-up of 16 steps
        others = [learning_rate(node) for node in training_nodes(swarm) if node is not newcomer]
        assert all(abs(learning_rate(newcomer) / other - 1) < 0.04 for other in others), (
            share,
            learning_rate(newcomer),
            others,
        )


# -- Lies --------------------------------------------------------------------------------------------------

# Ways to falsify a status, named after the value that is exaggerated. "no time" instead reports no progress at all, and
# "the end" votes to end the run.
LIES: dict[str, Callable[[Status], Status]] = {
    "samples": lambda status: replace(status, samples=10**15),
    "more and more samples": lambda status: replace(status, samples=min(10**15, status.samples * 10**6)),
    "speed": lambda status: replace(status, samples_per_s=9e11),
    "the swarm's samples": lambda status: replace(status, swarm_samples=10**15),
    "the run's time": lambda status: replace(status, run_s=9e11),
    "no time": lambda status: replace(status, run_s=0.0, swarm_samples=1),
    "the end": lambda status: replace(status, wants_end=True),
}


def combine_all_lies(status: Status) -> Status:
    for lie in LIES.values():
        status = lie(status)
    return replace(status, samples=10**15, swarm_samples=10**15, run_s=9e11)


@pytest.mark.slow
@pytest.mark.soak_except("all-4-1")
@pytest.mark.parametrize(
    ("count", "seed", "lie"),
    [
        *(pytest.param(*swarm, combine_all_lies, id="all-{}-{}".format(*swarm)) for swarm in ((4, 1), (4, 2), (8, 3))),
        *(pytest.param(4, 1, lie, id=name) for name, lie in LIES.items()),
    ],
)
def test_single_liar_does_not_shift_learning_rates(count: int, seed: int, lie: Callable[[Status], Status]) -> None:
    """Honest members stay within 1 % of the learning rate for the true progress, and none ends the run.

    Only the first two thirds of the run are checked. Nodes do not correct differences in run time below 0.5 s, and that
    error becomes large relative to the learning rate as it decays. If the liar reports no progress, the median estimate
    shifts to the slowest honest member, so that case allows 3 %.
    """
    total = int(count * 240 * SAMPLES_PER_S)
    time_s = 240.0
    swarm = start_swarm(count, seed, SwarmSettings(samples_total=total, time_s=time_s))
    swarm.falsify_status("n1", lie)
    for _ in range(10):
        swarm.run(16)
        expected_rate = learning_rate_at(
            max(total_samples(swarm) / total, swarm.world.now() / time_s), peak=1.0, warmup=0.03
        )
        for name, node in swarm.nodes.items():
            assert node.node.phase == Phase.TRAINING, f"{name} {node.node.phase.name}: {node.engine.finished}"
            if name != "n1":
                bound = 0.03 if lie is LIES["no time"] else 0.01
                assert abs(learning_rate(node) / expected_rate - 1) < bound, (
                    name,
                    swarm.world.now(),
                    learning_rate(node),
                    expected_rate,
                )


# -- End of the run ----------------------------------------------------------------------------------------


def end_reasons_and_spread(swarm: SimSwarm) -> tuple[set[str | None], float]:
    """Return the nodes' reasons for finishing, and the seconds between the first and the last finish."""
    end_times = [node.events[-1][0] for node in swarm.nodes.values()]
    return {node.engine.finished for node in swarm.nodes.values()}, max(end_times) - min(end_times)


@pytest.mark.parametrize("count", [4, pytest.param(24, marks=pytest.mark.soak)])
def test_short_run_of_many_nodes_does_not_overshoot_its_sample_limit(count: int) -> None:
    """The run lasts only twelve seconds, so the progress of late members must be extrapolated until it is reported."""
    settings = SwarmSettings(samples_total=int(count * 12 * SAMPLES_PER_S))
    swarm = SimSwarm(1, settings, NetworkModel(delay_s=0.002, jitter_s=0.001))
    for number in range(count):
        swarm.add(f"n{number}", ("n0",) if number else (), Timing(step_s=STEP_S))
        swarm.run(0.1)
    assert swarm.run(60, lambda: not swarm.alive())
    assert 0.99 < total_samples(swarm) / settings.samples_total < 1.04, total_samples(swarm) / settings.samples_total
    assert end_reasons_and_spread(swarm)[1] < 4


@pytest.mark.slow
def test_time_limit_stops_all_nodes_together() -> None:
    """The whole schedule, with its forty evaluations, fits into the time limit."""
    swarm = start_swarm(4, 1, SwarmSettings(time_s=30.0), spread=4)
    assert swarm.run(60, lambda: not swarm.alive())
    reasons, spread_s = end_reasons_and_spread(swarm)
    assert reasons - {ENDED_BY_MAJORITY} == {"the run is over: its time limit of 30 s has passed"} and spread_s < 2
    assert 30 < swarm.world.now() < 35
    assert all(EVALUATIONS - 2 <= len(node.events_named("evaluated")) <= EVALUATIONS for node in swarm.nodes.values())


class _SlowToEvaluate(IdleWorkers):
    """Workers whose evaluations report a duration, as those of a live node do."""

    SECONDS = 0.2

    def _dummy_result(self, effect: ev.Effect) -> ev.Input | None:
        is_evaluation = isinstance(effect, ev.Evaluate)
        return (
            ev.Evaluated(accuracy=0.5, loss=1.0, samples=1, seconds=self.SECONDS)
            if is_evaluation
            else super()._dummy_result(effect)
        )


def test_evaluations_take_at_most_a_tenth_of_the_time() -> None:
    """All forty evaluations would take eight of the run's ten seconds."""
    swarm = SimSwarm(1, SwarmSettings(time_s=10.0))
    swarm.add(
        "n0", (), Timing(step_s=STEP_S), lambda machine: _SlowToEvaluate(swarm.world, machine, every_steps=8, batch=32)
    )
    assert swarm.run(30, lambda: not swarm.alive())
    assert 0.7 < len(swarm.nodes["n0"].events_named("evaluated")) * _SlowToEvaluate.SECONDS <= 1.0


class _ImprovingWorkers(IdleWorkers):
    """Workers whose accuracy rises with each evaluation, whereas `IdleWorkers` reports a constant accuracy."""

    evaluations = 0

    def _dummy_result(self, effect: ev.Effect) -> ev.Input | None:
        if not isinstance(effect, ev.Evaluate):
            return super()._dummy_result(effect)
        self.evaluations += 1
        return ev.Evaluated(min(1.0, 0.5 + 0.05 * self.evaluations), 1.0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("improving_count", "is_ended"), [(2, False), (3, True)])
def test_target_accuracy_ends_run_once_majority_reaches_it(improving_count: int, is_ended: bool) -> None:
    """Two of four members are not a majority. Three end the run for everybody."""
    swarm = SimSwarm(1, SwarmSettings(samples_total=int(4 * 100 * SAMPLES_PER_S), target_accuracy=0.8))

    def improving_workers(machine: Machine) -> _ImprovingWorkers:
        return _ImprovingWorkers(swarm.world, machine, every_steps=8, batch=32)

    for number in range(4):
        swarm.add(
            f"n{number}",
            ("n0",) if number else (),
            Timing(step_s=STEP_S),
            improving_workers if 4 - number <= improving_count else None,
        )
    assert swarm.run(50, lambda: not swarm.alive()) == is_ended
    voting_to_end = [node.name for node in swarm.nodes.values() if node.node.progress.wants_end]
    if is_ended:
        reasons = {name: node.engine.finished for name, node in swarm.nodes.items()}
        assert reasons["n0"] == "the run is over: most members have ended the run"
        assert all(reasons[f"n{n}"] == "the run is over: an accuracy of 0.8 is reached" for n in (1, 2, 3))
    else:
        assert voting_to_end == ["n2", "n3"] and all(node.node.phase == Phase.TRAINING for node in swarm.alive())


@pytest.mark.slow
def test_plateau_ends_a_run() -> None:
    """The accuracy of idle workers is constant, so the plateau is detected after five evaluations."""
    swarm = start_swarm(4, 2, SwarmSettings(samples_total=int(4 * 100 * SAMPLES_PER_S), plateau=5))
    assert swarm.run(40, lambda: not swarm.alive())
    assert end_reasons_and_spread(swarm)[0] <= {"the run is over: 5 evaluations without progress", ENDED_BY_MAJORITY}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_stalled_member_delays_the_end_only_briefly(fault: str) -> None:
    """A member that stalls in its last steps delays its neighbours by at most eight seconds."""
    swarm = start_swarm(5, 4, SwarmSettings(samples_total=int(5 * 30 * SAMPLES_PER_S)))
    assert swarm.run(60, lambda: any(node.node.phase == Phase.SETTLING for node in swarm.alive()))
    straggler = next(node for node in swarm.alive() if node.node.phase == Phase.TRAINING)
    if fault == "kill":
        swarm.kill(straggler.name)
    else:
        swarm.pause(straggler.name, 20.0)
    others = [node for node in swarm.alive() if node is not straggler]
    assert swarm.run(9, lambda: not any(node.alive for node in others))
    if fault == "pause":
        assert swarm.run(30, lambda: not swarm.alive()), "the stalled member must also end once it resumes"
        assert "the run is over" in str(straggler.engine.finished)


@pytest.mark.slow
def test_newcomer_during_final_averaging_ends_with_the_swarm() -> None:
    """The newcomer either takes part in the final averaging, or reports that it came too late."""
    for seed in range(4):
        swarm = start_swarm(3, seed, SwarmSettings(samples_total=int(3 * 10 * SAMPLES_PER_S)))
        assert swarm.run(60, lambda swarm=swarm: any(n.node.phase == Phase.SETTLING for n in swarm.alive()))
        newcomer = swarm.add("late", ("n0", "n1", "n2"), Timing(step_s=STEP_S))
        assert swarm.run(20, lambda swarm=swarm: not swarm.alive()), newcomer.node.phase
        assert newcomer.node.lifecycle.last_report.samples < 2 * SAMPLES_PER_S
        assert str(newcomer.engine.finished).startswith(("the run is over", "the run ended before"))
