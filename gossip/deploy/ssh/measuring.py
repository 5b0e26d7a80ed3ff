"""Measures the training speed of a deployment's hosts, and the network links between them.

There are three phases. First, each host measures its round-trip time to every other host. Second, every host times some
training steps. Third, pairs of hosts measure their bandwidth by sending each other a few megabytes. A host is in only
one pair at a time, and with many hosts only a random sample of the pairs is measured.
"""

import random
import secrets
import statistics
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import permutations
from typing import Any

import msgspec

from gossip.deploy.planning.measured import HostFigures, LinkFigures, Measured, MeasuredSwarm
from gossip.deploy.ssh.calls import Calls, Outcome
from gossip.deploy.ssh.connection import HostError
from gossip.deploy.ssh.hostfile import Host
from gossip.errors import GossipError
from gossip.swarm.net.addresses import is_address

STEP_TIMING_S = 4.0  # how long training steps are timed
BANDWIDTH_TEST_S = 3.0  # time limit of a bandwidth test in one direction
ROUNDS_MAX = 11  # rounds of bandwidth tests: all pairs of up to 12 hosts, otherwise 11 partners for each host
ROUND_TRIP_S = 0.04  # assumed if no other host can be reached, as in gossip plan
NOT_MEASURED = {"address": "", "round_trip_s": None, "error": "not measured"}


class _StopListeningError(Exception):
    """Raised in a data callback to end the ssh call that runs a listener, which would otherwise keep running."""


def round_robin_schedule(count: int, seed: int = 1) -> list[list[tuple[int, int]]]:
    """Pair up `count` hosts in at most ROUNDS_MAX round-robin rounds. No host is in two pairs of one round.

    A complete schedule has every pair once. Hosts are shuffled first, so that a truncated schedule is a fair sample.
    """
    order: list[int | None] = list(range(count))
    random.Random(seed).shuffle(order)
    order += [None] * (count % 2)  # with an odd count, the host paired with None sits the round out
    schedule = []
    for _ in range(min(ROUNDS_MAX, len(order) - 1) if count > 1 else 0):
        pairs = zip(order[: len(order) // 2], reversed(order), strict=False)
        schedule.append([(first, second) for first, second in pairs if first is not None and second is not None])
        order = [order[0], order[-1], *order[1:-1]]
    return schedule


def traffic_warning(hosts: int, megabytes: float) -> str:
    """Describe how much traffic the measurement will cause, so that the user is warned before it begins."""
    partners = min(hosts - 1, ROUNDS_MAX)
    pairs = sum(map(len, round_robin_schedule(hosts)))
    if not (pairs and megabytes):
        return "sends next to nothing: bandwidth is not measured"
    return (
        f"sends up to {megabytes * partners:,.0f} MB from each host and as much to it, {2 * megabytes * pairs:,.0f}"
        f" MB in all, between {pairs:,} of {hosts * (hosts - 1) // 2:,} pairs; to send less, or "
        "nothing: --megabytes"
    )


class HostMeasurer:
    """Carries out `gossip deploy measure` on the hosts of one deployment."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self.deployment = calls.deployment
        # Clusters cannot be measured, because the scheduler may assign different machines to each job.
        self.hosts = [host for host in self.deployment.hosts if host.queue is None]
        # Both dicts are keyed by the host labels (sender, receiver).
        self._links: dict[tuple[str, str], LinkFigures] = {}
        # The address at which the sender reached the receiver's listener, or "".
        self._listener_addresses: dict[tuple[str, str], str] = {}

    def measure(self, flow_bytes: int) -> MeasuredSwarm:
        """Measure all hosts, and return the results.

        Args:
            flow_bytes: The most bytes that one host may send to another; 0 skips the bandwidth tests.

        Raises:
            GossipError: If no host can be measured.
        """
        hosts = self.hosts
        if not hosts:
            raise GossipError("nothing to measure: all nodes are jobs, on machines that a queue chooses")
        request: dict[str, Any] = {"token": secrets.token_hex(16), "bytes": flow_bytes, "seconds": BANDWIDTH_TEST_S}
        with (
            self._calls.show_progress(self.deployment.hosts) as table,
            self._run_listeners(hosts, request) as listeners,
        ):
            listening_hosts = [host for host in hosts if host.label in listeners.answers]
            self._measure_round_trips(listening_hosts, listeners, request["token"])
            timings = self._calls.on_hosts(listening_hosts, self._time_steps)
            schedule = round_robin_schedule(len(listening_hosts)) if flow_bytes else []
            for round_number, pairs in enumerate(schedule, 1):
                labels = [(listening_hosts[first].label, listening_hosts[second].label) for first, second in pairs]
                self._measure_bandwidth(labels, request, f"measuring bandwidth, {round_number} of {len(schedule)}")
            failures = listeners.failures | timings.failures
            measurements = [
                _host_measurements(host, timings.answers.get(host.label), failures.get(host.label)) for host in hosts
            ]
            for host, measurement in zip(hosts, measurements, strict=True):
                if not measurement.error:
                    table.done(host.label, f"{measurement.steps_per_s:,.0f} steps/s")
        if not timings.answers:
            raise GossipError("no host could be measured, see above; fix one of them and try again")
        # Every timing process returns a `gossip plan` result. All have the same model and batch size, so take any.
        plan = next(iter(timings.answers.values()))["plans"][0]
        return MeasuredSwarm(
            name=self.deployment.name,
            measured_at=round(time.time(), 1),
            parameters=plan["parameters"],
            batch=plan["time"]["batch"],
            hosts=measurements,
            links=list(self._links.values()),
        )

    # -- The listeners -------------------------------------------------------------------------------

    @contextmanager
    def _run_listeners(self, hosts: Sequence[Host], request: dict[str, Any]) -> Iterator[Outcome]:
        """Run a listener (a server for network tests) on every host. Yield each host's address or error."""
        endpoints = {host.label: Future[dict[str, Any]]() for host in hosts}
        stop_listening = threading.Event()

        def listen(host: Host) -> None:
            endpoint = endpoints[host.label]

            def on_data(message: dict[str, Any], read: object) -> None:
                if stop_listening.is_set():
                    raise _StopListeningError
                if not endpoint.done():
                    endpoint.set_result(message)

            # The first node port, the number of node ports, and a flag that keeps the call open until we disconnect.
            listen_fields: dict[str, Any] = {"listen": host.listen, "slots": host.slots, "follow": True}
            try:
                self._calls.call(host, "measure listen", request | listen_fields, on_data=on_data)
            except Exception as error:
                if not endpoint.done():
                    endpoint.set_exception(error)

        with ThreadPoolExecutor(len(hosts)) as pool:
            for host in hosts:
                pool.submit(listen, host)
            try:
                yield self._calls.on_hosts(hosts, lambda host: endpoints[host.label].result())
            finally:
                stop_listening.set()

    def _peer_addresses(self, host: Host, endpoint: dict[str, Any]) -> dict[str, Any]:
        """Return the addresses at which other hosts should try to reach this host.

        If running nodes occupy all planned ports, the listener uses another port, which a firewall may block. The first
        node's addresses are then included as a fallback.
        """

        def addresses_for(port: int) -> list[str]:
            local_addresses = [f"{address}:{port}" for address in endpoint["hosts"]]
            return [address for address in [host.advertised_address(port - host.listen)] if address] or local_addresses

        is_outside_node_ports = not 0 <= endpoint["port"] - host.listen < host.slots
        return {
            "host": host.label,
            "addresses": [address for address in addresses_for(endpoint["port"]) if is_address(address)],
            "node_addresses": addresses_for(host.listen) if is_outside_node_ports else [],
        }

    # -- What is measured ----------------------------------------------------------------------------

    def _measure_round_trips(self, hosts: Sequence[Host], listeners: Outcome, token: str) -> None:
        """Measure and record the round-trip time from every host to every other host."""
        peers = [self._peer_addresses(host, listeners.answers[host.label]) for host in hosts]

        def dial(host: Host) -> dict[str, Any]:
            self._calls.table.set_progress(host.label, "measuring round trips")
            others = [peer for peer in peers if peer["host"] != host.label]
            return self._calls.call(host, "measure round trips", {"token": token, "peers": others})["peers"]

        answers = self._calls.on_hosts(hosts, dial).answers
        for first, second in permutations(hosts, 2):
            result = answers.get(first.label, {}).get(second.label, NOT_MEASURED)
            self._listener_addresses[first.label, second.label] = result["address"]
            self._links[first.label, second.label] = LinkFigures(
                sender=host_display_name(first),
                receiver=host_display_name(second),
                round_trip_s=result["round_trip_s"],
                error=result["error"],
            )

    def _time_steps(self, host: Host) -> dict[str, Any]:
        round_trips = [link.round_trip_s for (sender, _), link in self._links.items() if sender == host.label]
        request = {
            "slots": host.slots,
            "nodes": len(self.deployment.nodes),
            "seconds": STEP_TIMING_S,
            "round_trip_s": statistics.median(
                [seconds for seconds in round_trips if seconds is not None] or [ROUND_TRIP_S]
            ),
            "files": self._calls.state.experiment_files(),
            "data_dir": self._calls.state.data_dir(self.deployment, host),
        }
        return self._calls.call(host, "measure steps", request)

    def _measure_bandwidth(self, pairs: list[tuple[str, str]], request: dict[str, Any], progress_text: str) -> None:
        """Measure each pair's bandwidth in both directions. The host that can connect to the other is the client."""
        directions = [
            (first, second) if self._listener_addresses[first, second] else (second, first) for first, second in pairs
        ]
        server_by_client = dict(direction for direction in directions if self._listener_addresses[direction])

        def send(host: Host) -> dict[str, Any]:
            self._calls.table.set_progress(host.label, progress_text)
            address = self._listener_addresses[host.label, server_by_client[host.label]]
            return self._calls.call(host, "measure link", request | {"address": address})

        outcome = self._calls.on_hosts(
            [self.deployment.host(label) for label in server_by_client], send, shows_progress=False
        )
        for client, server in server_by_client.items():
            result = outcome.answers.get(client) or {"error": str(outcome.failures[client])}
            for direction, rate_key in (((client, server), "sent_per_s"), ((server, client), "received_per_s")):
                error = self._links[direction].error or result["error"]
                self._links[direction] = msgspec.structs.replace(
                    self._links[direction], bytes_per_s=result.get(rate_key), error=error
                )


def host_display_name(host: Host) -> str:
    """Return a host's display name. It includes the ssh port, since two hosts may differ only in that."""
    return f"{host.target}:{host.port}" if host.port else host.target


def _host_measurements(host: Host, answer: dict[str, Any] | None, error: HostError | None) -> HostFigures:
    """Combine the `gossip plan` results of a host's timing processes into its measurements.

    In `answer`, "plans" holds those results, and "training" names the nodes that were training on the host meanwhile.
    """
    price = host.price or None
    if answer is None:
        return HostFigures(
            host=host_display_name(host), slots=host.slots, error=str(error or "not measured"), price_per_hour=price
        )
    plans = answer["plans"]
    training = answer["training"]
    costs = [msgspec.convert(plan["measured"], Measured) for plan in plans]
    # Use wall time, so that a machine that is busy with other programs counts as slow. If our own nodes are training
    # there, use CPU time instead. `step_s` is CPU time, and `slowdown` is wall time divided by CPU time.
    rates = [1 / (cost.step_s * (1.0 if training else cost.slowdown)) for cost in costs]
    steps_per_s = host.slots * statistics.mean(rates)
    return HostFigures(
        host=host_display_name(host),
        slots=host.slots,
        training=training,
        threads=plans[0]["threads"],
        steps_per_s=steps_per_s,
        wanted_bytes_per_s=statistics.mean(plan["traffic"]["up_per_s"] for plan in plans),
        price_per_hour=price,
        steps_per_money=3600 * steps_per_s / price if price else None,
        costs=costs[0],
    )
