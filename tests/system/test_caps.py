"""Tests an upload cap and a slow link, using the network interface's own byte counters.

tests/sim/test_pace.py checks in simulation how much of the allowed bandwidth is used.
"""

import time

import pytest
from namespaces import machines, start_on, two_machines
from node_inputs import Start, WriteSpec

pytestmark = [pytest.mark.root, pytest.mark.slow]
RATE = 125_000  # bytes per second, or 1 mbit/s
# 50 exchanges a second of 18 kB each: seven times RATE.
HEAVY_TRAFFIC = {"model_preset": "mlp", "exchange_every_steps": 2, "exchange_blocks": 0.25}


def test_upload_cap_holds_at_the_interface(start_node: Start, write_spec: WriteSpec) -> None:
    """With a cap of 1 mbit/s a node sends at most 105 % of that, including framing and heartbeats."""
    with two_machines() as hosts:
        nodes = start_on(hosts, start_node, write_spec(**HEAVY_TRAFFIC), "--upload", "1 mbit/s")
        for node in nodes:
            node.wait_for("exchange_mixed", 60)
        started_at = time.perf_counter()
        before = [machine.tcp_bytes()["sent"] for machine in hosts]
        time.sleep(10)
        after = [machine.tcp_bytes()["sent"] for machine in hosts]
        seconds = time.perf_counter() - started_at
    fractions_of_cap = [(last - first) / seconds / RATE for first, last in zip(before, after, strict=True)]
    print(f"{fractions_of_cap} of the cap")
    assert max(fractions_of_cap) <= 1.05
    # Only the busier node must use half of the cap. If it starts most exchanges, its peer sends mostly the smaller
    # answers.
    assert max(fractions_of_cap) >= 0.5, "the nodes hardly exchanged, so the cap was not put to the test"


@pytest.mark.soak
def test_slow_links_cause_no_false_failure_detection(start_node: Start, write_spec: WriteSpec) -> None:
    """Liveness pings get through a saturated 1 mbit/s link with up to 3 s of queueing, even without an upload cap."""
    with machines(2) as hosts:
        for machine in hosts:
            machine.slow_down("1mbit")
        nodes = start_on(hosts, start_node, write_spec(**HEAVY_TRAFFIC))
        for node in nodes:
            node.wait_for("status", 60, lambda event: event["bytes_sent"] > 6 * RATE and event["exchanges"] > 5)
        assert not [event for node in nodes for event in node.all("member_dead")]
