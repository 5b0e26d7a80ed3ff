"""Tests for --meet and --open-port, with a mocked router and mocked meeting points."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click
import pytest

from gossip import spec
from gossip.cli import node
from gossip.commands.background import words_of
from gossip.errors import NetworkError, SpecError
from gossip.live import behind_router
from gossip.live.behind_router import BehindRouter
from gossip.live.node_folder import NodeOptions, find_home, router_options
from gossip.live.node_start import LiveNode, as_before, invitation, machine_of, to_remember
from gossip.net.security import KeyPair
from gossip.protocol.interface.routes import through
from gossip.spec.sections import NodeSpec

OUTSIDE, POINT, OTHER_POINT = "198.51.100.7:7700", "meet.example:7701", "other.example:7701"
SEED = f"192.168.1.10:7700,{through(OTHER_POINT)}"


@dataclass
class World:
    """A fake that acts as the transport, the port mapping and the meeting points."""

    endpoint: str = "tcp://[::]:7700"
    refusal: str = ""  # the error with which the router refuses a mapping
    problem: str = ""  # the error that registering at the meeting points reports
    protocol: str = "PCP"
    mapped: str = ""
    open_ports: list[int] = field(default_factory=list)
    points: list[str] = field(default_factory=list)
    said: list[str] = field(default_factory=list)

    def wait_at(self, points: list[str]) -> None:
        self.points = points

    def set_mapped_address(self, address: str) -> None:
        self.mapped = address

    def derived_secret(self, purpose: bytes) -> bytes:
        return b"from the node's key"

    def meeting_problem(self, timeout_s: float) -> str:
        return self.problem

    def mapping(self, port: int, on_change: Callable[[str], None], secret: bytes) -> World:
        self.on_change, self.secret = on_change, secret
        self.open_ports.append(port)
        return self

    def open(self) -> str:
        if self.refusal:
            raise NetworkError(self.refusal)
        return OUTSIDE

    def close(self) -> None:
        self.open_ports.clear()

    def start(self, *seeds: str, advertise: str = "", **options: Any) -> BehindRouter:
        router = BehindRouter(self, NodeOptions(**options), NodeSpec(advertise=advertise))  # type: ignore[arg-type]
        router.open(seeds, self.said.append, begins=not seeds)
        return router


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    made = World()
    monkeypatch.setattr(behind_router, "PortMapping", made.mapping)
    monkeypatch.setattr("gossip.net.address_notes.hidden_by_vpn", list)
    return made


def test_by_default_neither_a_router_nor_a_meeting_point_is_asked(world: World) -> None:
    world.start()
    assert world == World()


def test_a_port_is_open_from_the_start_until_the_node_leaves(world: World) -> None:
    router = world.start(open_port=True)
    assert (world.open_ports, world.mapped) == ([7700], OUTSIDE)
    assert world.said == [f"opened port {OUTSIDE} at the router (PCP); it is closed when this node leaves"]
    router.close()
    assert not world.open_ports


def test_a_refused_port_stops_only_a_founder_without_another_way_in(world: World) -> None:
    world.refusal = "the router refused"
    with pytest.raises(NetworkError, match="the router refused"):
        world.start(open_port=True)
    assert not world.open_ports
    world.start(open_port=True, meet=(POINT,))
    world.start(SEED, open_port=True)
    assert world.said == ["goes on without an open port, and keeps trying: the router refused"] * 2
    assert not world.mapped


def test_a_port_that_opens_later_is_advertised_and_announced(world: World) -> None:
    world.refusal = "no route"
    options = NodeOptions(listen="0", open_port=True)
    with LiveNode(KeyPair.new(), options, machine_of(options, None, joins=True), None) as live:
        live._router.open([], world.said.append, begins=False)
        assert world.open_ports and world.secret == live.transport.derived_secret(b"port mapping")
        for address, words in ((OUTSIDE, f"opened port {OUTSIDE}"), ("", "lost its port")):
            world.on_change(address)
            live.transport.poll(0)
            assert live.transport.address.startswith(OUTSIDE) == bool(address) and world.said[-1].startswith(words)


def test_a_joiner_that_does_not_listen_says_that_it_opens_no_port(world: World) -> None:
    world.endpoint = ""
    world.start(SEED, open_port=True)
    assert "need a node that listens" in world.said[0]


def test_no_port_is_opened_to_a_node_that_listens_on_loopback(world: World) -> None:
    world.endpoint = "tcp://[::ffff:127.0.0.1]:7700"
    with pytest.raises(NetworkError, match="a router cannot reach"):
        world.start(open_port=True)


def test_a_dead_meeting_point_stops_only_a_founder(world: World) -> None:
    world.problem = "no answer"
    with pytest.raises(NetworkError, match="--meet: no answer; expected a machine that runs `gossip meet`"):
        world.start(meet=(POINT,))
    world.start(SEED, meet=(POINT,))
    assert world.points == [POINT, OTHER_POINT]


def test_an_outage_of_a_meeting_point_is_logged_once_and_so_is_its_end() -> None:
    logged = []
    outages = behind_router.Outages(lambda name, fields: logged.append((name, fields)))
    for now in ({}, {POINT: "no answer"}, {POINT: "connection refused"}, {}, {}):
        outages.report(now)
    assert logged == [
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
def test_a_joiner_waits_at_its_tickets_meeting_points(world: World, options: dict[str, Any], points: list[str]) -> None:
    world.start(SEED, **options)
    assert world.points == points


@contextlib.contextmanager
def founder(options: NodeOptions) -> Iterator[LiveNode]:
    experiment = spec.load(Path("two-machines"))
    with LiveNode(KeyPair.new(), options, machine_of(options, experiment, joins=False), None) as live:
        live.enter(experiment, None)
        yield live


def test_a_ticket_holds_the_routers_address_and_the_local_one(world: World) -> None:
    """Most routers do not forward connections from their own LAN to their outside address (hairpinning)."""
    with founder(NodeOptions(listen="0", open_port=True)) as live:
        outside, local, *_ = live.transport.address.split(",")
        assert outside == OUTSIDE and world.open_ports == [int(local.rpartition(":")[2])]
    assert not world.open_ports


def test_a_restart_keeps_both_options_until_they_are_withdrawn(tmp_path: Path) -> None:
    with founder(NodeOptions(listen="127.0.0.1:0", run_dir=tmp_path / "run")) as live:
        live.open_folder()
        live.folder.note(node=to_remember(NodeOptions(meet=(POINT,), open_port=True), NodeSpec(), ""))
    home = find_home(NodeOptions(run_dir=tmp_path / "run"), None)
    home.leave()
    assert home.past is not None
    kept, withdrawn = (
        as_before(each, home.past) for each in (NodeOptions(), NodeOptions(meet=("none",), open_port=False))
    )
    assert (kept.meet, kept.open_port, withdrawn.meet, withdrawn.open_port) == ((POINT,), True, ("none",), False)


@pytest.mark.parametrize("flag", [[], ["--open-port"], ["--no-open-port"]])
def test_a_detached_node_gets_both_options(flag: list[str]) -> None:
    context: click.Context = node.make_context("node", ["--meet", "meet.example, other.example", *flag, "--detach"])
    assert words_of(context) == [*flag, "--meet", POINT, "--meet", OTHER_POINT]


def test_python_calls_take_one_meeting_point_or_several() -> None:
    assert router_options("meet.example", None)["meet"] == router_options([POINT], True)["meet"] == (POINT,)
    with pytest.raises(SpecError, match="open_port=7700: expected True or False"):
        router_options((), 7700)  # type: ignore[arg-type]


def test_with_a_secret_the_first_node_is_looked_for_at_our_meeting_points(tmp_path: Path) -> None:
    invitation(NodeOptions(secret_file=tmp_path / "secret"), begins=True)
    _, ticket = invitation(NodeOptions(secret_file=tmp_path / "secret", ticket="a:7700", meet=(POINT,)), begins=False)
    assert ticket is not None and ticket.seeds[0][0] == f"a:7700,{through(POINT)}"
