"""Tests `gossip doctor` with real members, ports in use, and a low limit on open files.

In the findings, "dial" is a TCP connection to a member, "hello" is the handshake that checks the ticket, and "dial
back" is the member's connection to this machine.
"""

import json
import socket
import time
from typing import Any

import pytest
from node_inputs import Start, WriteSpec

from gossip.swarm.net.meeting.server import MeetingPoint
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tickets import mint
from harness.live.processes import GossipProcess

LOOPBACK = ("--listen", "tcp://127.0.0.1:0")


def findings(process: GossipProcess, status: int) -> dict[str, Any]:
    """Check the doctor's exit status and that every problem has a fix, and return its findings by name."""
    assert process.wait(60) == status, process.diagnostics()
    report = json.loads(process.out.read_text())["findings"]
    assert all(finding["fix"] for finding in report if finding["verdict"] in ("warn", "bad")), report
    return {finding["name"]: finding for finding in report}


@pytest.mark.slow
def test_doctor_passes_with_a_reachable_member(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The doctor listens, is admitted, measures the link, is dialed back, and checks for the swarm's data.

    It also distinguishes a ticket of another swarm from a closed port.
    """
    member = start_node(write_spec())
    ticket = member.ticket()
    process = start("doctor", "--join", ticket, *LOOPBACK, "--json")
    report = findings(process, 0)
    for name in ("libzmq", "python", "data", "listen", "ticket", "round trip", "download", "dial back"):
        assert report[name]["verdict"] == "ok", report[name]
    assert sum(name.startswith("hello 127.0.0.1") for name in report) == 1
    assert ticket not in process.out.read_text()

    address = member.wait_for("started")["address"]
    key = json.loads((member.run / "swarm.json").read_text())["key"]
    foreign_ticket = mint(b"k" * 32, [(address, bytes.fromhex(key))], now=time.time()).text()
    report = findings(start("doctor", "--join", foreign_ticket, *LOOPBACK, "--json"), 1)
    assert report[f"dial {address}"]["verdict"] == "ok"
    assert report[f"hello {address}"]["found"].startswith("BAD_TICKET")


@pytest.mark.slow
def test_doctor_passes_through_a_meeting_point(
    start: Start, start_node: Start, write_spec: WriteSpec, closed_port: int
) -> None:
    """With a meeting point (rendezvous server), there is no warning even if neither side accepts connections."""
    unreachable_options = ("--advertise", f"127.0.0.1:{closed_port}")
    with MeetingPoint(0, host="127.0.0.1") as server:
        meeting_point = f"127.0.0.1:{server.port}"
        ticket = start_node(write_spec(), *unreachable_options, "--meet", meeting_point).ticket()
        report = findings(
            start("doctor", "--join", ticket, *LOOPBACK, *unreachable_options, "--meet", meeting_point, "--json"), 0
        )
    for name in (f"meet {meeting_point}", f"hello meeting point {meeting_point}", "round trip", "dial back"):
        assert report[name]["verdict"] == "ok", report[name]
    assert f"dial 127.0.0.1:{closed_port}" not in report


@pytest.mark.slow
def test_doctor_reports_a_port_in_use_and_an_unreachable_member(
    start: Start, write_spec: WriteSpec, closed_port: int
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        port_check = start("doctor", write_spec(), "--listen", f"tcp://127.0.0.1:{port}", "--json")
        report = findings(port_check, 1)
    assert report["listen"]["verdict"] == "bad"
    assert str(port) in report["listen"]["fix"]
    seeds = [(f"127.0.0.1:{closed_port}", KeyPair.new().public)]
    join_check = start("doctor", "--join", mint(b"k" * 32, seeds, now=time.time()).text(), *LOOPBACK, "--json")
    report = findings(join_check, 1)
    assert report[f"dial 127.0.0.1:{closed_port}"]["verdict"] == "warn"
    assert report["members"]["verdict"] == "bad"
    assert "members" in join_check.err.read_text()


@pytest.mark.slow
def test_doctor_output_fits_a_terminal(start: Start) -> None:
    low_file_limit = ("bash", "-c", 'ulimit -n 200; exec "$@"', "bash")
    process = start("doctor", *LOOPBACK, prefix=low_file_limit)
    assert process.wait(60) == 1
    lines = process.out.read_text().splitlines()
    assert next(line for line in lines if "open files" in line).startswith("BAD")
    assert any(line.strip().startswith("-> raise the hard limit") for line in lines)
    assert max(map(len, lines)) <= 100, "a line is too long"
