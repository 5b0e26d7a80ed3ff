"""Tests the delay, the shared bandwidth and the byte counts between regions of the simulated network.

A *region* is a group of nearby hosts, such as a data centre. A host's `Ledger` counts its traffic.
"""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.commands.cli import cli
from gossip.errors import SpecError
from gossip.sim.conditions import Conditions
from gossip.sim.network import HostProfile, Network, NetworkModel, SimTransport
from gossip.sim.world import World
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.interface.wire_events import FramesReceived, WireEvent

# The public keys of three hosts. HERE and NEAR are in one region, and FAR is in another.
HERE = b"h" * 32
NEAR = b"n" * 32
FAR = b"f" * 32


class TwoRegions:
    """Two hosts of one region and one of another, each linked with the other two."""

    def __init__(self, model: NetworkModel) -> None:
        self.world = World(5)
        self.network = Network(self.world, model)
        self.network.host_profiles[FAR] = HostProfile(region=1)
        self.arrivals: dict[bytes, list[float]] = {key: [] for key in (HERE, NEAR, FAR)}
        self.ledgers = {key: Ledger() for key in self.arrivals}
        self.hosts: dict[bytes, SimTransport] = {key: self._attach(key) for key in self.arrivals}
        for dialer, listener in ((HERE, NEAR), (HERE, FAR), (NEAR, FAR)):
            self.hosts[dialer].dial(listener, listener.hex())
        self.world.run(1.0)

    def _attach(self, key: bytes) -> SimTransport:
        def on_event(event: WireEvent) -> None:
            if isinstance(event, FramesReceived):
                self.arrivals[key].append(self.world.now() - 1.0)

        return self.network.attach(key, key.hex(), self.ledgers[key], on_event)


def test_region_delay_applies_only_between_regions() -> None:
    """The same message goes to a host in the sender's region and to one in the other region."""
    net = TwoRegions(NetworkModel(delay_s=0.001, jitter_s=0.0, region_delay_s=0.05))
    for peer in (NEAR, FAR):
        net.hosts[HERE].send(peer, (b"ping",), "membership")
    net.world.run(2.0)
    assert net.arrivals[NEAR] == [pytest.approx(0.001)]
    assert net.arrivals[FAR] == [pytest.approx(0.051)]


def test_region_shares_one_link_to_the_others() -> None:
    """Two hosts each send 100 kB over the shared 100 kB/s uplink. Traffic within the region is not limited."""
    net = TwoRegions(NetworkModel(delay_s=0.001, jitter_s=0.0, region_bytes_per_s=100_000))
    for sender in (HERE, NEAR):
        net.hosts[sender].send(FAR, (b"header", bytes(100_000)), "exchange")
    net.hosts[HERE].send(NEAR, (b"header", bytes(100_000)), "exchange")
    net.world.run(5.0)
    assert net.arrivals[NEAR] == [pytest.approx(0.001)]
    assert max(net.arrivals[FAR]) == pytest.approx(2.0, abs=0.05)


def test_cross_region_bytes_are_counted_exactly() -> None:
    """The far host is alone in its region, so all its messages, handshakes and heartbeats count."""
    net = TwoRegions(NetworkModel())
    net.hosts[HERE].send(FAR, (b"x" * 100, b"y" * 1000), "exchange")
    net.hosts[FAR].send(NEAR, (b"ping",), "membership")
    net.hosts[HERE].send(NEAR, (b"not counted",), "membership")
    net.world.run(10.0)
    for key in net.hosts:
        net.network.record_heartbeats(key)
    far_ledger = net.ledgers[FAR]
    cross_region_bytes = net.network.bytes_between_regions()
    assert sum(cross_region_bytes.values()) == far_ledger.total_bytes("sent") + far_ledger.total_bytes("received")
    assert list(cross_region_bytes) == ["exchange", "handshake", "heartbeat", "membership"]


def test_simulate_command_applies_region_options(tmp_path: Path) -> None:
    """With three nodes in two regions, two of the three links cross between regions."""
    spec = tmp_path / "small.toml"
    spec.write_text('[model]\nlayers = ["dense 16", "relu", "dense classes"]\n[train]\nsamples = 20_000\n')
    swarm = ["--nodes", "3", "--workload", "none", "--step", "10ms", "--together", "--run-dir", str(tmp_path / "run")]
    regions = ["--regions", "2", "--region-delay", "30ms", "--region-bandwidth", "10mbit"]
    output = CliRunner().invoke(cli, ["simulate", str(spec), *swarm, *regions, "--json"]).output
    result = json.loads(output.splitlines()[-1])
    assert "of that between regions" in output
    assert 0.4 < sum(result["bytes_between_regions"].values()) / sum(n["bytes_sent"] for n in result["nodes"]) < 0.9
    assert result["conditions"]["region_delay_s"] == 0.03
    assert result["conditions"]["region_bytes_per_s"] == 1_250_000


def test_fractional_region_count_is_refused() -> None:
    with pytest.raises(SpecError, match=r"regions=1\.5: expected a whole number from 1 up"):
        Conditions(regions=1.5)  # type: ignore[arg-type]
