"""Measures the membership protocol's traffic, its time to detect a crash, and its false alarms: `run.py scale`.

The swarm is simulated without training. All nodes know each other, and each starts one model exchange per second; a
message takes 10 ms.
"""

import random
import statistics
import sys

from gossip.sim.machine import Timing
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface.messages import State

WARMUP_S = 20.0
MEASURED_S = 10.0
CRASHES = 3
DETECTED_FRACTION = 0.99
# The longest wait for a crash to be detected, or for all newcomers to join.
WAIT_S_MAX = 200.0
PAUSE_S = 2.0
PAUSE_EVERY_S = 60.0
# The pause test lasts PAUSE_TEST_NODE_S seconds divided by the number of nodes, but at least PAUSE_TEST_S_MIN,
# which is twice the time needed to detect a crash.
PAUSE_TEST_NODE_S = 6_000.0
PAUSE_TEST_S_MIN = 20.0


def connected_swarm(nodes: int, seed: int = 1) -> SimSwarm:
    """Return a simulated swarm that has run for WARMUP_S seconds, so that its links are established."""
    swarm = SimSwarm(seed, SwarmSettings(every_steps=100, checkpoint_every_s=3600.0))
    swarm.checks_invariants = False
    swarm.max_events_per_node = 0
    for number in range(nodes):
        swarm.add(f"n{number}", timing=Timing(0.01))
    swarm.fill_member_tables()
    swarm.run(WARMUP_S)
    return swarm


def figures(seed: int, nodes: int) -> dict[str, float]:
    """Measure one run for analysis/run.py. Times are in virtual seconds."""
    swarm = connected_swarm(nodes, seed)
    rng = random.Random(nodes * seed)
    before = _control_bytes(swarm)
    swarm.run(MEASURED_S)
    control = (_control_bytes(swarm) - before) / nodes / MEASURED_S
    print(f"{nodes} nodes: {control:.0f} control bytes a second", file=sys.stderr)
    crashes = [_crash_detection_s(swarm, rng) for _ in range(CRASHES)]
    print(f"{nodes} nodes: crashes known after {crashes} s", file=sys.stderr)
    pauses, deaths = _false_deaths(swarm, rng)
    days = len(swarm.alive()) * _pause_test_s(swarm) / 86_400
    return {
        "control_bytes_per_s": control,
        "crash_known_s": statistics.median(crashes),
        "false_deaths_per_node_day": deaths / days,
        "pauses": pauses,
    }


def _control_bytes(swarm: SimSwarm) -> int:
    kinds = ("membership", "heartbeat", "handshake")
    return sum(
        traffic.bytes
        for node in swarm.alive()
        for kind, traffic in node.ledger.totals()["sent"].items()
        if kind in kinds
    )


def _crash_detection_s(swarm: SimSwarm, rng: random.Random) -> float:
    victim = rng.choice(swarm.alive())
    start_time = swarm.world.now()
    swarm.kill(victim.name)
    living = swarm.alive()

    def is_detected() -> bool:
        victim_states = [node.node.membership.members[victim.key].state for node in living]
        return victim_states.count(State.DEAD) >= DETECTED_FRACTION * len(living)

    while not is_detected() and swarm.world.now() < start_time + WAIT_S_MAX:
        swarm.run(0.25)
    return round(swarm.world.now() - start_time, 2)


def _pause_test_s(swarm: SimSwarm) -> float:
    return max(PAUSE_TEST_S_MIN, PAUSE_TEST_NODE_S / len(swarm.alive()))


def _false_deaths(swarm: SimSwarm, rng: random.Random) -> tuple[int, int]:
    """Pause random nodes, and return the number of pauses and how often a living node was declared dead."""
    deaths = 0
    pauses = 0
    living = {node.key.hex()[:8] for node in swarm.alive()}

    def on_event(name: str, event: str, fields: dict[str, object]) -> None:
        nonlocal deaths
        # Count only living peers: some nodes learn late about the nodes that were killed earlier.
        if event == "member_dead" and fields["peer"] in living:
            deaths += 1

    swarm.on_event = on_event
    deadline = swarm.world.now() + _pause_test_s(swarm)
    while swarm.world.now() < deadline:
        swarm.run(rng.expovariate(len(swarm.alive()) / PAUSE_EVERY_S))
        if awake := [node.name for node in swarm.alive() if not node.paused]:
            swarm.pause(rng.choice(awake), PAUSE_S)
            pauses += 1
    swarm.run(10.0)
    return pauses, deaths
