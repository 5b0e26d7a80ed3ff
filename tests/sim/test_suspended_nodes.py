"""Tests how run time is counted when processes are suspended or a member is left alone.

With `has_local_holdout`, each member has its own private data, and pauses if it has no peers. A node emits the event
"settling" when the final averaging starts.
"""

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.swarm.protocol.being_alone import WAIT_FOR_PEER_MAX_S
from gossip.swarm.protocol.interface.messages import Phase

TIMING = Timing(step_s=0.05)


class SuspendableWorkers(IdleWorkers):
    """Workers that are suspended together with their node, like the threads of a stopped process."""

    def __init__(self, swarm: SimSwarm, machine: Machine) -> None:
        super().__init__(swarm.world, machine, swarm.settings.every_steps, swarm.settings.batch)
        self._is_stopped = lambda: swarm.nodes[machine.name].paused

    def _end_period(self, generation: int, steps: int, batch: int, step_s: float) -> None:
        if self._is_stopped():
            self._world.after(steps * step_s, self._end_period, generation, steps, batch, step_s)
        else:
            super()._end_period(generation, steps, batch, step_s)


def start_swarm(names: str, **settings: float) -> SimSwarm:
    """Start one node for each letter of `names`, and train for 10 s."""
    swarm = SimSwarm(1, SwarmSettings(**settings), NetworkModel(delay_s=0.01))  # type: ignore[arg-type]
    for name in names:
        swarm.add(name, () if name == "a" else ("a",), TIMING, lambda machine: SuspendableWorkers(swarm, machine))
    swarm.run(10)
    return swarm


def trained_s(swarm: SimSwarm, name: str) -> float:
    return swarm.nodes[name].node.lifecycle.last_report.steps * TIMING.step_s


@pytest.mark.slow
@pytest.mark.parametrize("frozen", ["a", "b"], ids=["the founder", "a joiner"])
def test_suspension_does_not_shorten_run_of_two_members_with_own_data(frozen: str) -> None:
    swarm = start_swarm("ab", time_s=40.0, has_local_holdout=True)
    swarm.pause(frozen, 100.0)
    assert swarm.run(200, lambda: not swarm.alive())
    assert 33 < trained_s(swarm, frozen) <= 41
    end_times = [at for node in swarm.nodes.values() for at, name, _ in node.events if name == "settling"]
    assert len(end_times) == 2 and max(end_times) - min(end_times) < 1.0


@pytest.mark.parametrize("limit", [{"time_s": 30.0}, {"samples_total": 3 * 30 * 640}], ids=["time", "samples"])
def test_suspending_all_members_does_not_advance_progress(limit: dict[str, float]) -> None:
    """This is Ctrl-Z on `gossip train`. No member may assume that the others trained in the meantime."""
    swarm = start_swarm("abc", **limit)
    for name in "abc":
        swarm.pause(name, 100.0)
    swarm.run(101)
    # The members have trained for 11 of the run's 30 seconds, each at 640 samples per second.
    assert [node.node.progress.fraction for node in swarm.alive()] == pytest.approx([11 / 30] * 3, abs=0.04)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_suspended_member_adopts_swarms_run_time(names: str) -> None:
    """After resuming, the member adopts its peers' run time, and with it their learning rate.

    Its own shorter run time must not pull down the peers' estimates.
    """
    swarm = start_swarm(names, time_s=200.0)
    swarm.pause("b", 60.0)
    swarm.run(70)
    assert [node.node.progress.run_s for node in swarm.alive()] == pytest.approx([80.0] * len(names), abs=1.5)


@pytest.mark.slow
def test_isolated_member_adopts_swarms_run_time_on_reconnect() -> None:
    swarm = start_swarm("abc", time_s=200.0, has_local_holdout=True)
    swarm.cut(("a",), ("b", "c"))
    swarm.run(60)
    assert swarm.nodes["a"].node.phase == Phase.PAUSED
    swarm.network.heal()
    swarm.run(15)
    assert [node.node.progress.run_s for node in swarm.alive()] == pytest.approx([85.0] * 3, abs=1.5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 4])
def test_waking_members_end_the_run_for_nobody(seed: int) -> None:
    """A waking member has old, relayed statuses of other sleepers, and must not credit them with the time since."""
    timing, steps = Timing(step_s=0.25), 760
    swarm = SimSwarm(seed, SwarmSettings(samples_total=32 * steps), NetworkModel(delay_s=0.01, jitter_s=0.01))
    for name in "abcdefg":
        swarm.add(name, () if name == "a" else ("a",), timing, lambda machine: SuspendableWorkers(swarm, machine))
    swarm.run(6 + seed / 10)
    awake = swarm.nodes["g"].node.progress
    for name, wake_at in zip("abc", (0.86, 0.88, 0.9), strict=True):
        swarm.pause(name, (wake_at - awake.fraction) * steps * timing.step_s / 4)
    assert swarm.run(200, lambda: any(node.node.phase == Phase.SETTLING for node in swarm.alive()))
    assert sum(node.node.lifecycle.last_report.steps for node in swarm.nodes.values()) > 0.98 * steps


def test_member_with_own_data_ends_when_its_only_peer_ends() -> None:
    """A node normally stops once most members have finished. With private data, its only peer finishing is enough.

    The peer ends far too early here.
    """
    swarm = start_swarm("ab", time_s=100.0, has_local_holdout=True)
    swarm.nodes["b"].node.progress.samples_total = 1
    assert swarm.run(15, lambda: not swarm.alive())
    assert trained_s(swarm, "a") < 12


def test_member_that_missed_final_averaging_reports_its_last_averaged_model() -> None:
    swarm = start_swarm("abc", time_s=20.0, has_local_holdout=True)
    swarm.pause("c", 60.0)
    assert swarm.run(100 + WAIT_FOR_PEER_MAX_S, lambda: not swarm.alive())
    assert "the last one that this node had in common" in swarm.nodes["c"].events_named("leaving")[0]["why"]
    assert "in common" not in swarm.nodes["a"].events_named("leaving")[0]["why"]
    assert not swarm.nodes["c"].node.membership.status.has_last_scores, (
        "the peers' final scores belong to a different model"
    )
