"""Tests for --meet and --open-port, with a mocked router and mocked meeting points.

Both options make a node behind NAT reachable: --meet through a meeting point, and --open-port through a port mapping at
the router.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click
import pytest

from gossip.builtin import spec
from gossip.builtin.live.node_folder import claim_run_folder
from gossip.builtin.live.options import ExperimentOptions, machine_for, options_to_save
from gossip.builtin.live.restart import with_saved_options
from gossip.builtin.runs.folder import write_spec
from gossip.builtin.spec.sections import NodeSpec
from gossip.commands.background import rebuild_arguments
from gossip.commands.cli import node
from gossip.errors import NetworkError, SpecError
from gossip.node import behind_router
from gossip.node.behind_router import BehindRouter
from gossip.node.options import router_options
from gossip.node.start import LiveNode, read_secret_and_ticket
from gossip.swarm.net.security import KeyPair
from gossip.swarm.protocol.interface.routes import meeting_point_address

EXTERNAL_ADDRESS = "198.51.100.7:7700"
POINT = "meet.example:7701"
OTHER_POINT = "other.example:7701"
SEED = f"192.168.1.10:7700,{meeting_point_address(OTHER_POINT)}"


@dataclass
class FakeNetwork:
    """A fake that acts as the transport, the port mapping and the meeting points."""

    endpoint: str = "tcp://[::]:7700"
    refusal: str = ""  # the error with which the router refuses a mapping
    problem: str = ""  # the error that registering at the meeting points reports
    protocol: str = "PCP"
    mapped: str = ""  # the external address that the transport has been given
    open_ports: list[int] = field(default_factory=list)
    points: list[str] = field(default_factory=list)
    messages: list[str] = field(default_factory=list)

    def register_at(self, points: list[str]) -> None:
        self.points = points

    def set_mapped_address(self, address: str) -> None:
        self.mapped = address

    def derived_secret(self, purpose: bytes) -> bytes:
        return b"from the node's key"

    def wait_for_registration(self, timeout_s: float) -> str:
        return self.problem

    def mapping(self, port: int, on_change: Callable[[str], None], secret: bytes) -> FakeNetwork:
        self.on_change = on_change
        self.secret = secret
        self.open_ports.append(port)
        return self

    def open(self) -> str:
        if self.refusal:
            raise NetworkError(self.refusal)
        return EXTERNAL_ADDRESS

    def close(self) -> None:
        self.open_ports.clear()

    def start(self, *seeds: str, advertise: str = "", **options: Any) -> BehindRouter:
        router = BehindRouter(self, ExperimentOptions(**options), NodeSpec(advertise=advertise))  # type: ignore[arg-type]
        router.open(seeds, self.messages.append, founds_swarm=not seeds)
        return router


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> FakeNetwork:
    fake = FakeNetwork()
    monkeypatch.setattr(behind_router, "PortMapping", fake.mapping)
    monkeypatch.setattr("gossip.swarm.net.address_notes.hidden_by_vpn", list)
    return fake


def test_by_default_neither_a_router_nor_a_meeting_point_is_asked(network: FakeNetwork) -> None:
    network.start()
    assert network == FakeNetwork()


def test_port_is_open_from_the_start_until_the_node_leaves(network: FakeNetwork) -> None:
    router = network.start(open_port=True)
    assert (network.open_ports, network.mapped) == ([7700], EXTERNAL_ADDRESS)
    assert network.messages == [
        f"opened port {EXTERNAL_ADDRESS} at the router (PCP); it is closed when this node leaves"
    ]
    router.close()
    assert not network.open_ports


def test_refused_port_is_fatal_only_for_founder_without_meeting_point(network: FakeNetwork) -> None:
    network.refusal = "the router refused"
    with pytest.raises(NetworkError, match="the router refused"):
        network.start(open_port=True)
    assert not network.open_ports
    network.start(open_port=True, meet=(POINT,))
    network.start(SEED, open_port=True)
    assert network.messages == ["this node continues without an open port, and keeps trying: the router refused"] * 2
    assert not network.mapped


def test_port_that_opens_later_is_advertised_and_announced(network: FakeNetwork) -> None:
    network.refusal = "no route"
    options = ExperimentOptions(listen="0", open_port=True)
    with LiveNode(KeyPair.new(), options, machine_for(options, None, joins=True), None) as live:
        live._router.open([], network.messages.append, founds_swarm=False)
        assert network.open_ports and network.secret == live.transport.derived_secret(b"port mapping")
        for address, expected_message in ((EXTERNAL_ADDRESS, f"opened port {EXTERNAL_ADDRESS}"), ("", "lost its port")):
            network.on_change(address)
            live.transport.poll(0)
            assert live.transport.address.startswith(EXTERNAL_ADDRESS) == bool(address)
            assert expected_message in network.messages[-1]


def test_non_listening_joiner_warns_about_open_port(network: FakeNetwork) -> None:
    network.endpoint = ""
    network.start(SEED, open_port=True)
    assert "need a node that listens" in network.messages[0]


def test_no_port_is_opened_to_a_node_that_listens_on_loopback(network: FakeNetwork) -> None:
    network.endpoint = "tcp://[::ffff:127.0.0.1]:7700"
    with pytest.raises(NetworkError, match="a router cannot reach"):
        network.start(open_port=True)


def test_dead_meeting_point_is_fatal_only_for_founder(network: FakeNetwork) -> None:
    network.problem = "no answer"
    with pytest.raises(NetworkError, match="--meet: no answer; expected a machine that runs `gossip meet`"):
        network.start(meet=(POINT,))
    network.start(SEED, meet=(POINT,))
    assert network.points == [POINT, OTHER_POINT]


def test_meeting_point_outage_and_recovery_are_logged_once() -> None:
    events = []
    outages = behind_router.OutageLogger(lambda name, fields: events.append((name, fields)))
    for current_outages in ({}, {POINT: "no answer"}, {POINT: "connection refused"}, {}, {}):
        outages.report(current_outages)
    assert events == [
        ("meeting_point_lost", {"point": POINT, "why": "no answer"}),
        ("meeting_point_back", {"point": POINT}),
    ]


@pytest.mark.parametrize(
    ("options", "points"),
    [
        ({}, [OTHER_POINT]),
        ({"meet": (POINT,)}, [POINT, OTHER_POINT]),
        ({"meet": ("none",)}, []),
        ({"advertise": "none"}, []),
        ({"advertise": "none", "meet": (POINT,)}, [POINT]),
    ],
)
def test_joiner_registers_at_ticket_meeting_points(
    network: FakeNetwork, options: dict[str, Any], points: list[str]
) -> None:
    network.start(SEED, **options)
    assert network.points == points


@contextlib.contextmanager
def founder(options: ExperimentOptions) -> Iterator[LiveNode]:
    experiment = spec.load(Path("two-machines"))
    with LiveNode(KeyPair.new(), options, machine_for(options, experiment, joins=False), None) as live:
        live.start_or_join(experiment.description, None)
        yield live


def test_ticket_holds_the_routers_address_and_the_local_one(network: FakeNetwork) -> None:
    """Most routers do not forward connections from their own LAN to their outside address (hairpinning)."""
    with founder(ExperimentOptions(listen="0", open_port=True)) as live:
        outside, local, *_ = live.transport.address.split(",")
        assert outside == EXTERNAL_ADDRESS and network.open_ports == [int(local.rpartition(":")[2])]
    assert not network.open_ports


def test_restart_keeps_meet_and_open_port_unless_overridden(tmp_path: Path) -> None:
    with founder(ExperimentOptions(listen="127.0.0.1:0", run_dir=tmp_path / "run")) as live:
        live.open_folder()
        write_spec(live.folder, spec.load(Path("two-machines")))
        live.folder.note(node=options_to_save(ExperimentOptions(meet=(POINT,), open_port=True), NodeSpec(), ""))
    folder_claim = claim_run_folder(ExperimentOptions(run_dir=tmp_path / "run"), None)
    folder_claim.release()
    assert folder_claim.previous_run is not None
    inherited, overridden = (
        with_saved_options(options, folder_claim.previous_run)
        for options in (ExperimentOptions(), ExperimentOptions(meet=("none",), open_port=False))
    )
    assert (inherited.meet, inherited.open_port, overridden.meet, overridden.open_port) == (
        (POINT,),
        True,
        ("none",),
        False,
    )


@pytest.mark.parametrize("flag", [[], ["--open-port"], ["--no-open-port"]])
def test_detached_node_inherits_meet_and_open_port(flag: list[str]) -> None:
    context: click.Context = node.make_context("node", ["--meet", "meet.example, other.example", *flag, "--detach"])
    assert rebuild_arguments(context) == [*flag, "--meet", POINT, "--meet", OTHER_POINT]


def test_router_options_accepts_one_or_several_meeting_points() -> None:
    assert router_options("meet.example", None)["meet"] == router_options([POINT], True)["meet"] == (POINT,)
    with pytest.raises(SpecError, match="open_port=7700: expected True or False"):
        router_options((), 7700)  # type: ignore[arg-type]


def test_secret_ticket_includes_configured_meeting_points(tmp_path: Path) -> None:
    read_secret_and_ticket(ExperimentOptions(secret_file=tmp_path / "secret"), founds_swarm=True)
    _, ticket = read_secret_and_ticket(
        ExperimentOptions(secret_file=tmp_path / "secret", ticket="a:7700", meet=(POINT,)), founds_swarm=False
    )
    assert ticket is not None and ticket.seeds[0][0] == f"a:7700,{meeting_point_address(POINT)}"
