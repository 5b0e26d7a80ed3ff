"""Tests the pacing of exchanges with upload caps, slow links and nodes of unequal speed.

*Pacing* chooses the frequency and size of exchanges. A node *suspects* a peer of having crashed if its liveness probes
go unanswered.
"""

import math
import statistics
from dataclasses import dataclass, replace

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import HostProfile, NetworkModel
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Phase

CAP = 125_000.0  # 1 mbit/s
AUTO_PACING = SwarmSettings(is_interval_auto=True, are_blocks_auto=True)
MLP_MESSAGE_SIZES = {"offer_bytes": 52_060, "answer_bytes": 21_144}  # measured for mnist-mlp


def start_swarm(timings: list[Timing], network: NetworkModel, cap: float = math.inf) -> SimSwarm:
    swarm = SimSwarm(7, AUTO_PACING, network)
    for number, timing in enumerate(timings):
        swarm.add(f"n{number}", ("n0",) if number else (), timing=replace(timing, upload_bytes_per_s=cap))
    assert swarm.run(20, lambda: all(node.node.phase == Phase.TRAINING for node in swarm.alive()))
    return swarm


def sent_each_second(swarm: SimSwarm, seconds: int) -> dict[str, list[int]]:
    sent: dict[str, list[int]] = {node.name: [] for node in swarm.alive()}
    for _ in range(seconds):
        swarm.run(1.0)
        for node in swarm.alive():
            sent[node.name].append(node.ledger.total_bytes("sent"))
    return sent


@pytest.mark.soak_except("2-0.001-0.0005", "2-0.05-0.0005")
@pytest.mark.parametrize(
    ("count", "delay_s", "step_s"),
    [
        (2, 0.05, 0.0005),
        *(
            pytest.param(*setting, marks=pytest.mark.slow)
            for setting in ((2, 0.001, 0.0005), (2, 0.05, 0.02), (4, 0.001, 0.02), (4, 0.05, 0.0005))
        ),
    ],
)
def test_upload_stays_within_five_percent_of_cap(count: int, delay_s: float, step_s: float) -> None:
    """The limit holds in every window of ten seconds, because other people may share the user's connection."""
    swarm = start_swarm([Timing(step_s, **MLP_MESSAGE_SIZES)] * count, NetworkModel(delay_s, delay_s / 2), CAP)
    swarm.run(5)
    for name, sent in sent_each_second(swarm, 25).items():
        shares = [(later - earlier) / (10 * CAP) for earlier, later in zip(sent, sent[10:], strict=False)]
        assert 0.95 <= min(shares) <= max(shares) <= 1.05, (name, min(shares), max(shares))


def transmitted_bytes(swarm: SimSwarm) -> dict[str, float]:
    """Return the bytes that have left each node's uplink so far."""
    return {node.name: node.ledger.total_bytes("sent") - swarm.network.queued_bytes(node.key) for node in swarm.alive()}


@dataclass(frozen=True)
class LinkStatistics:
    """Measurements of uplinks whose bandwidth the nodes have to discover, taken after a warm-up of 20 s."""

    utilisation: dict[str, list[float]]  # by node, in sliding windows of 10 s
    queues_s: dict[str, list[float]]  # queueing delay by node, sampled 10 times a second
    suspected: int  # how often a node has suspected a peer


def measure_links(rates: list[float], delay_s: float, step_s: float, seconds: int = 25) -> LinkStatistics:
    swarm = SimSwarm(7, AUTO_PACING, NetworkModel(delay_s, delay_s / 4))
    for number, rate in enumerate(rates):
        node = swarm.add(f"n{number}", ("n0",) if number else (), timing=Timing(step_s, **MLP_MESSAGE_SIZES))
        swarm.network.host_profiles[node.key] = HostProfile(upload_bytes_per_s=rate)
    assert swarm.run(20, lambda: all(node.node.phase == Phase.TRAINING for node in swarm.alive()))
    swarm.run(20)
    # Ignore suspicions during start-up.
    before = sum(len(node.events_named("member_suspect")) for node in swarm.alive())
    transmitted = [transmitted_bytes(swarm)]
    queues = {node.name: [] for node in swarm.alive()}
    for _ in range(seconds):
        for _ in range(10):
            swarm.run(0.1)
            for node in swarm.alive():
                queues[node.name].append(swarm.network.queued_bytes(node.key) / rates[int(node.name[1:])])
        transmitted.append(transmitted_bytes(swarm))
    utilisation = {
        f"n{number}": [
            (later[f"n{number}"] - earlier[f"n{number}"]) / 10 / rate
            for earlier, later in zip(transmitted, transmitted[10:], strict=False)
        ]
        for number, rate in enumerate(rates)
    }
    assert not any(node.events_named("member_dead") for node in swarm.alive())
    suspected = sum(len(node.events_named("member_suspect")) for node in swarm.alive()) - before
    for name, link_utilisation in utilisation.items():
        queue = sorted(queues[name])
        print(
            f"{name}: {min(link_utilisation):.3f} to {max(link_utilisation):.3f}, "
            f"queue {queue[len(queue) // 2]:.2f} s, worst {queue[-1]:.2f}"
        )
    return LinkStatistics(utilisation, queues, suspected)


@pytest.mark.soak_except("2-0.02-0.0005", "2-0.001-0.0005")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "delay_s", "step_s"),
    [
        (2, 0.02, 0.0005),
        (2, 0.001, 0.0005),
        (4, 0.08, 0.0005),
        (4, 0.01, 0.02),
        (8, 0.01, 0.0005),
    ],
)
def test_link_of_unknown_bandwidth_is_saturated_with_short_queue(count: int, delay_s: float, step_s: float) -> None:
    """Failure-detection probes share the link, so a long queue would make members suspect each other."""
    links = measure_links([CAP] * count, delay_s, step_s)
    for name in links.utilisation:
        queue = sorted(links.queues_s[name])
        # With four nodes, the lowest utilisation of twenty measured links was 0.92. All other links reached 0.94.
        assert min(links.utilisation[name]) >= (0.95 if count < 4 else 0.9), name
        assert statistics.fmean(links.utilisation[name]) >= 0.94, name
        # With four nodes and six seeds, the median queue was 0.15 to 0.26 s and the 90th percentile 0.24 to 0.35 s.
        assert queue[len(queue) // 2] < 0.3 and queue[len(queue) * 95 // 100] < 0.45, name
    assert links.suspected == 0


def test_traffic_of_large_model_ramps_up_on_a_fast_link() -> None:
    """Exchange sizes are limited by the congestion window, which must grow although few exchanges are open.

    If the window did not grow, a link of 100 Mbit/s would carry only 11 kB/s.
    """
    swarm = start_swarm(
        [Timing(step_s=0.2, offer_bytes=40_000_000, answer_bytes=16_000_000)] * 2,
        NetworkModel(delay_s=0.001, jitter_s=0.0005),
    )
    swarm.run(20)
    for name, sent in sent_each_second(swarm, 20).items():
        assert sent[-1] - sent[0] > 19 * 500_000, name


@pytest.mark.soak_except("1-1-inf")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("slow_count", "fast_count", "fast_rate"),
    [
        (1, 1, math.inf),
        (1, 3, 10 * CAP),
        (2, 2, math.inf),
    ],
)
def test_fast_peers_do_not_overload_a_slow_link(slow_count: int, fast_count: int, fast_rate: float) -> None:
    """Fast peers could request more answers than the slow link can carry.

    The slow node's liveness probes must still get through.
    """
    links = measure_links([CAP] * slow_count + [fast_rate] * fast_count, 0.01, 0.0005)
    for name in [f"n{number}" for number in range(slow_count)]:
        queue = sorted(links.queues_s[name])
        assert min(links.utilisation[name]) >= 0.95, name
        assert queue[len(queue) // 2] < 0.4 and queue[len(queue) * 95 // 100] < 0.6, name
    assert links.suspected == 0
    if fast_rate < math.inf and fast_count > 1:
        assert min(min(links.utilisation[f"n{n}"]) for n in range(slow_count, slow_count + fast_count)) > 0.3


class CountingWorkers(IdleWorkers):
    """Workers that report how many of mnist-mlp's 398 blocks each exchange contained."""

    def _dummy_result(self, effect: ev.Effect) -> ev.Input | None:
        answer = super()._dummy_result(effect)
        if isinstance(effect, ev.Respond | ev.Apply):
            full_model_bytes = MLP_MESSAGE_SIZES["offer_bytes" if isinstance(effect, ev.Respond) else "answer_bytes"]
            return replace(answer, blocks=math.ceil(398 * len(effect.body) / full_model_bytes))
        return answer


@pytest.mark.slow
def test_uncapped_minority_is_not_treated_as_flooding() -> None:
    """Members without an upload cap send offers ten times as large as the capped majority's.

    That must not look like an attack.
    """
    swarm = SimSwarm(7, AUTO_PACING, NetworkModel(delay_s=0.01, jitter_s=0.0025))

    def workers(machine: Machine) -> CountingWorkers:
        return CountingWorkers(swarm.world, machine, AUTO_PACING.every_steps, AUTO_PACING.batch)

    for number, cap in enumerate([math.inf] * 3 + [CAP / 10] * 5):
        swarm.add(
            f"n{number}",
            ("n0",) if number else (),
            Timing(step_s=0.002, **MLP_MESSAGE_SIZES, upload_bytes_per_s=cap),
            workers,
        )
    swarm.run(40)
    fast = {node.key.hex()[:8]: node for node in swarm.alive()[:3]}
    refused, answered = (
        sum(event["peer"] in fast for node in fast.values() for event in node.events_named(name))
        for name in ("offer_refused", "exchange_answered")
    )
    assert answered > 1.25 * refused  # 1.7 to 3.2 times, depending on the seed; 0.8 if large offers count as flooding


@pytest.mark.soak
@pytest.mark.parametrize("factor", [10, 100])
def test_one_slow_node_does_not_hold_up_the_others(factor: int) -> None:
    """The slow node answers only between its steps. Meanwhile its partners exchange with other peers."""
    timings = [Timing(step_s=0.01), Timing(step_s=0.01), Timing(step_s=0.01), Timing(step_s=0.01 * factor)]
    equal, unequal = (
        start_swarm(node_timings, NetworkModel(delay_s=0.002, jitter_s=0.001))
        for node_timings in ([Timing(step_s=0.01)] * 4, timings)
    )
    for swarm in (equal, unequal):
        swarm.run(30)
    completed = [[node.node.exchanges.completed for node in swarm.nodes.values()] for swarm in (equal, unequal)]
    slow = unequal.nodes["n3"]
    steps = [node.events_named("status")[-1]["step"] for node in unequal.nodes.values()]
    round_trips_s = [n.node.exchanges.round_trip_with(slow.key) for n in unequal.nodes.values() if n is not slow]
    failed = [node.node.exchanges.failed for node in unequal.nodes.values()]
    print(
        f"{factor}x: exchanges {completed}, steps {steps}, failed {failed}, the slow one's round trip {round_trips_s}"
    )
    assert min(completed[1][:3]) > 0.8 * min(completed[0][:3])
    assert steps[3] == pytest.approx(steps[0] / factor, rel=0.1)
    assert completed[1][3] >= 5
    assert not any(node.events_named("member_suspect") for node in unequal.nodes.values())
