"""Tests the delay, the shared bandwidth and the byte counts between regions of the simulated network."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.cli import cli
from gossip.errors import SpecError
from gossip.net.ledger import Ledger
from gossip.protocol.interface.wire_events import FramesReceived, WireEvent
from gossip.sim.conditions import Conditions
from gossip.sim.network import Network, NetworkModel, Place, SimTransport
from gossip.sim.world import World

HERE, NEAR, FAR = b"h" * 32, b"n" * 32, b"f" * 32


class Globe:
    """Two hosts of one region and one of another, each linked with the other two."""

    def __init__(self, model: NetworkModel) -> None:
        self.world = World(5)
        self.network = Network(self.world, model)
        self.network.places[FAR] = Place(region=1)
        self.arrivals: dict[bytes, list[float]] = {key: [] for key in (HERE, NEAR, FAR)}
        self.ledgers = {key: Ledger() for key in self.arrivals}
        self.hosts: dict[bytes, SimTransport] = {key: self._attach(key) for key in self.arrivals}
        for dialer, listener in ((HERE, NEAR), (HERE, FAR), (NEAR, FAR)):
            self.hosts[dialer].dial(listener, listener.hex())
        self.world.run(1.0)

    def _attach(self, key: bytes) -> SimTransport:
        def hear(event: WireEvent) -> None:
            if isinstance(event, FramesReceived):
                self.arrivals[key].append(self.world.now() - 1.0)

        return self.network.attach(key, key.hex(), self.ledgers[key], hear)


def test_another_region_is_further_away() -> None:
    """The same message goes to a host in the sender's region and to one in the other region."""
    globe = Globe(NetworkModel(delay_s=0.001, jitter_s=0.0, region_delay_s=0.05))
    for peer in (NEAR, FAR):
        globe.hosts[HERE].send(peer, (b"ping",), "membership")
    globe.world.run(2.0)
    assert globe.arrivals[NEAR] == [pytest.approx(0.001)]
    assert globe.arrivals[FAR] == [pytest.approx(0.051)]


def test_a_region_shares_one_link_to_the_others() -> None:
    """Two hosts each send 100 kB over the shared 100 kB/s uplink. Traffic within the region is not limited."""
    globe = Globe(NetworkModel(delay_s=0.001, jitter_s=0.0, region_bytes_per_s=100_000))
    for sender in (HERE, NEAR):
        globe.hosts[sender].send(FAR, (b"header", bytes(100_000)), "exchange")
    globe.hosts[HERE].send(NEAR, (b"header", bytes(100_000)), "exchange")
    globe.world.run(5.0)
    assert globe.arrivals[NEAR] == [pytest.approx(0.001)]
    assert max(globe.arrivals[FAR]) == pytest.approx(2.0, abs=0.05)


def test_what_crosses_is_counted_to_the_byte() -> None:
    """The far host is alone in its region, so all its messages, handshakes and heartbeats count."""
    globe = Globe(NetworkModel())
    globe.hosts[HERE].send(FAR, (b"x" * 100, b"y" * 1000), "exchange")
    globe.hosts[FAR].send(NEAR, (b"ping",), "membership")
    globe.hosts[HERE].send(NEAR, (b"not counted",), "membership")
    globe.world.run(10.0)
    for key in globe.hosts:
        globe.network.settle(key)
    far, between = globe.ledgers[FAR], globe.network.bytes_between_regions()
    assert sum(between.values()) == far.total_bytes("sent") + far.total_bytes("received")
    assert list(between) == ["exchange", "handshake", "heartbeat", "membership"]


def test_a_simulated_swarm_lies_in_regions(tmp_path: Path) -> None:
    """With three nodes in two regions, two of the three links cross between regions."""
    spec = tmp_path / "small.toml"
    spec.write_text('[model]\nlayers = ["dense 16", "relu", "dense classes"]\n[train]\nsamples = 20_000\n')
    swarm = ["--nodes", "3", "--workload", "none", "--step", "10ms", "--together", "--run-dir", str(tmp_path / "run")]
    regions = ["--regions", "2", "--region-delay", "30ms", "--region-bandwidth", "10mbit"]
    said = CliRunner().invoke(cli, ["simulate", str(spec), *swarm, *regions, "--json"]).output
    result = json.loads(said.splitlines()[-1])
    assert "of them between regions" in said
    assert 0.4 < sum(result["bytes_between_regions"].values()) / sum(n["bytes_sent"] for n in result["nodes"]) < 0.9
    assert result["conditions"]["region_delay_s"] == 0.03
    assert result["conditions"]["region_bytes_per_s"] == 1_250_000


def test_half_a_region_is_refused() -> None:
    with pytest.raises(SpecError, match=r"regions=1\.5: expected a whole number from 1 up"):
        Conditions(regions=1.5)  # type: ignore[arg-type]
