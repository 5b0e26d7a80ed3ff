"""Estimates a run on the machines that `gossip deploy measure` has measured, instead of on identical machines.

Machines differ in speed, bandwidth and round-trip time, so the frequency of model averaging (the "pace") is predicted
for each machine separately. The formulas are the same as in estimate.py.
"""

import statistics
from pathlib import Path
from typing import Any

import msgspec

from gossip.builtin.spec import Experiment
from gossip.deploy.planning.before_features import feature_lines
from gossip.deploy.planning.estimate import (
    ROUND_TRIP_S,
    estimate_duration,
    memory_and_disk_lines,
    samples_per_s,
)
from gossip.deploy.planning.measured import HostFigures, MeasuredSwarm
from gossip.deploy.planning.pace import predict_pace, predict_traffic
from gossip.errors import SpecError
from gossip.util.units import duration, format_bytes


def estimate_for_machines(
    estimate: dict[str, Any], experiment: Experiment, swarm: MeasuredSwarm, source: Path
) -> dict[str, Any]:
    """Replace the time and traffic of an estimate with those of the measured machines.

    Args:
        estimate: The result of `plan`.
        experiment: The experiment that was estimated.
        swarm: The measurements.
        source: The file with the measurements, for error messages.

    Returns:
        The updated estimate. Its "traffic" is the mean over all nodes.

    Raises:
        SpecError: If the machines were measured with another model size or batch size.
    """
    measured_sizes = (swarm.parameters, swarm.batch)
    expected_sizes = (estimate["parameters"], estimate["time"]["batch"])
    if measured_sizes != expected_sizes:
        raise SpecError(
            f"{source}: measured with {measured_sizes[0]:,} parameters and batches of {measured_sizes[1]}, but "
            f"{experiment.name} has {expected_sizes[0]:,} and {expected_sizes[1]}; deploy {experiment.name}, and "
            "measure again"
        )
    upload_cap = experiment.node.upload_bytes_per_s
    machines = []
    traffic_by_node = []
    for host in swarm.timed_hosts:
        traffic, machine = _estimate_host(host, experiment, swarm, upload_cap)
        machines.append(machine)
        traffic_by_node += [traffic] * host.slots
    rate = statistics.mean(samples_per_s(experiment, traffic) for traffic in traffic_by_node)
    return estimate | {
        "nodes": swarm.nodes,
        "machines": machines,
        "speedup": None,  # the speed-up can be estimated only for identical machines
        "traffic": {name: statistics.mean(traffic[name] for traffic in traffic_by_node) for name in traffic_by_node[0]},
        "time": estimate_duration(experiment, rate, swarm.nodes),
    }


def _estimate_host(
    host: HostFigures, experiment: Experiment, swarm: MeasuredSwarm, upload_cap: float
) -> tuple[dict[str, float], dict[str, Any]]:
    """Return the traffic of one node on this host, and the host's entry in the estimate."""
    assert host.costs is not None, "expected a host whose steps were timed"
    # `host.slots` is the number of nodes on the host, and `host.steps_per_s` is the sum of their step rates.
    costs = msgspec.structs.replace(host.costs, step_s=host.slots / host.steps_per_s)
    round_trip_s = statistics.median(swarm.round_trips_s(host.host) or [ROUND_TRIP_S])
    # The host's nodes share its bandwidth. Exchanges send as much as they receive, so the slower direction limits them.
    upload_cap = min(
        [upload_cap, *(rates[host.host] / host.slots for rates in swarm.bandwidths() if host.host in rates)]
    )
    pace = predict_pace(experiment, costs, round_trip_s, upload_cap)
    traffic = predict_traffic(costs, pace, swarm.nodes, upload_cap, round_trip_s)
    return traffic, {
        "host": host.host,
        "slots": host.slots,
        "samples_per_s": samples_per_s(experiment, traffic),
        "every_steps": pace.every_steps,
        "blocks": pace.blocks,
        "up_per_s": traffic["up_per_s"],
        "round_trip_s": round_trip_s,
    }


def lines_with_machines(estimate: dict[str, Any]) -> list[str]:
    """Format an estimate for measured machines as lines of text."""
    timing = estimate["time"]
    machines = estimate["machines"]
    width = max(len(machine["host"]) for machine in machines)
    total_samples_per_s = estimate["nodes"] * timing["samples_per_s"]
    return [
        f"{estimate['name']}: {estimate['parameters']:,} parameters; {estimate['nodes']} nodes on measured machines",
        "",
        *feature_lines(estimate),
        f"time     {duration(timing['seconds'])}, ended by {timing['ended_by']}",
        f"         {timing['samples']:,} samples / {total_samples_per_s:,.0f} samples/s, the sum of:",
        *(
            f"         {machine['host']:<{width}}  {machine['slots']} x {machine['samples_per_s']:,.0f}, "
            f"an exchange every {machine['every_steps']} steps, {8e-3 * machine['up_per_s']:,.0f} kbit/s"
            for machine in machines
        ),
        f"traffic  {format_bytes(estimate['traffic']['up_per_hour'])}/h up and as much down, each node on average",
        *memory_and_disk_lines(estimate),
    ]
