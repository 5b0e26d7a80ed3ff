"""Tests `gossip doctor` with real members, ports in use, and a low limit on open files."""

from __future__ import annotations

import json
import socket
import time
from typing import Any

import pytest
from processes import GossipProcess, Start, WriteSpec

from gossip.net.meeting.server import MeetingPoint
from gossip.net.security import KeyPair
from gossip.net.tickets import mint

HERE = ("--listen", "tcp://127.0.0.1:0")


def findings(process: GossipProcess, status: int) -> dict[str, Any]:
    """Check the doctor's exit status and that every problem has a fix, and return its findings by name."""
    assert process.wait(60) == status, process.story()
    found = json.loads(process.out.read_text())["findings"]
    assert all(each["fix"] for each in found if each["verdict"] in ("warn", "bad")), found
    return {each["name"]: each for each in found}


@pytest.mark.slow
def test_a_way_that_works_both_ways(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The doctor listens, is admitted, measures the link, is dialed back, and checks for the swarm's data.

    It also distinguishes a ticket of another swarm from a closed port.
    """
    member = start_node(write_spec())
    ticket = member.ticket()
    process = start("doctor", "--join", ticket, *HERE, "--json")
    found = findings(process, 0)
    for name in ("libzmq", "python", "data", "listen", "ticket", "round trip", "download", "dial back"):
        assert found[name]["verdict"] == "ok", found[name]
    assert sum(name.startswith("hello 127.0.0.1") for name in found) == 1
    assert ticket not in process.out.read_text()

    address = member.wait_for("started")["address"]
    key = json.loads((member.run / "swarm.json").read_text())["key"]
    foreign = mint(b"k" * 32, [(address, bytes.fromhex(key))], now=time.time()).text()
    found = findings(start("doctor", "--join", foreign, *HERE, "--json"), 1)
    assert found[f"dial {address}"]["verdict"] == "ok"
    assert found[f"hello {address}"]["found"].startswith("BAD_TICKET")


@pytest.mark.slow
def test_a_way_through_a_meeting_point(
    start: Start, start_node: Start, write_spec: WriteSpec, closed_port: int
) -> None:
    """Neither end accepts incoming connections, which causes no warning."""
    hidden = ("--advertise", f"127.0.0.1:{closed_port}")
    with MeetingPoint(0, host="127.0.0.1") as server:
        point = f"127.0.0.1:{server.port}"
        ticket = start_node(write_spec(), *hidden, "--meet", point).ticket()
        found = findings(start("doctor", "--join", ticket, *HERE, *hidden, "--meet", point, "--json"), 0)
    for name in (f"meet {point}", f"hello meeting point {point}", "round trip", "dial back"):
        assert found[name]["verdict"] == "ok", found[name]
    assert f"dial 127.0.0.1:{closed_port}" not in found


@pytest.mark.slow
def test_a_dead_members_ticket_and_a_port_that_is_taken(start: Start, write_spec: WriteSpec, closed_port: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        taken = start("doctor", write_spec(), "--listen", f"tcp://127.0.0.1:{port}", "--json")
        found = findings(taken, 1)
    assert found["listen"]["verdict"] == "bad"
    assert str(port) in found["listen"]["fix"]
    seeds = [(f"127.0.0.1:{closed_port}", KeyPair.new().public)]
    lost = start("doctor", "--join", mint(b"k" * 32, seeds, now=time.time()).text(), *HERE, "--json")
    found = findings(lost, 1)
    assert found[f"dial 127.0.0.1:{closed_port}"]["verdict"] == "warn"
    assert found["members"]["verdict"] == "bad"
    assert "members" in lost.err.read_text()


@pytest.mark.slow
def test_what_a_person_sees_fits_a_terminal(start: Start) -> None:
    few_files = ("bash", "-c", 'ulimit -n 200; exec "$@"', "bash")
    process = start("doctor", *HERE, prefix=few_files)
    assert process.wait(60) == 1
    lines = process.out.read_text().splitlines()
    assert next(line for line in lines if "open files" in line).startswith("BAD")
    assert any(line.strip().startswith("-> ulimit -n") for line in lines)
    assert max(map(len, lines)) <= 100, "a line is too long"
