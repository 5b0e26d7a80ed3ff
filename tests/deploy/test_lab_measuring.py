"""Tests `gossip deploy measure` with real sshd servers, real nodes, and links with known limits."""

import json
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
from laboratory import LabMachine, Laboratory, laboratory, write_spec
from namespaces import firewall, remove_firewall

from harness.live.processes import is_running, scaled_timeout, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]


def run_measure(lab: Laboratory, *args: str, status: int = 0) -> tuple[str, dict[str, Any]]:
    """Run `measure --json`, and return its output and the parsed report."""
    output = lab.swarm("measure", "--json", *args, status=status)
    return output, json.loads(next(line for line in output.splitlines() if line.startswith("{")))


def links_by_hosts(report: dict[str, Any]) -> dict[tuple[str, str], dict[str, Any]]:
    return {(link["from"], link["to"]): link for link in report["links"]}


def open_ports(host: LabMachine) -> set[int]:
    listening = subprocess.run([*host.machine.prefix, "ss", "-ltnH"], check=True, capture_output=True, text=True)
    return {int(line.split()[3].rpartition(":")[2]) for line in listening.stdout.splitlines()}


@pytest.mark.soak
def test_measure_detects_a_slow_link_and_a_closed_port(tmp_path: Path) -> None:
    """One host uploads at most 10 mbit/s, and the other blocks incoming connections. Both hosts are training."""
    spec = write_spec(tmp_path, 2)
    with laboratory(tmp_path, 2) as lab:
        slow, firewalled = lab.hosts
        for host in lab.hosts:
            host.preinstall()
        slow.machine.slow_down("10mbit", burst="20kb")
        firewall(firewalled.machine, "tcp dport 7000-9000 drop")
        lab.swarm(*lab.up_args(spec, lab.hostfile(f"{slow.ip} price=0.5", firewalled.ip)))

        output, report = run_measure(lab, "--megabytes", "1")
        assert "sends up to 1 MB from each host" in output
        assert re.search(r"gossip plan \S+spec\.toml --measured \S+measured\.json", output)
        links = links_by_hosts(report)
        assert (
            links[slow.ip, firewalled.ip]["error"] == "no answer" and links[firewalled.ip, slow.ip]["round_trip_s"] > 0
        )
        # This direction was measured over a connection that the firewalled host opened. The bounds around 10 mbit/s are
        # loose. Training traffic can lower the result. A receiver that had to wait for the CPU reads buffered data in a
        # burst, which raises the result. Without the rate limit, the result would be thousands of mbit/s.
        assert 0 < 8e-6 * links[slow.ip, firewalled.ip]["bytes_per_s"] < 30
        assert all(host["steps_per_s"] > 10 and len(host["training"]) == 1 for host in report["hosts"])
        first = report["hosts"][0]
        # "steps_per_money" is the number of steps that one unit of currency buys, here at 0.5 per hour.
        assert first["steps_per_money"] == pytest.approx(3600 * first["steps_per_s"] / 0.5)
        wait_until(lambda: open_ports(slow) == {22, 7700}, 10.0, "the measurement port is closed")

        remove_firewall(firewalled.machine)
        interrupted = lab.start("measure")
        assert interrupted.stdout is not None
        while "timing its steps" not in (line := interrupted.stdout.readline()):
            assert line, "it ended before it timed steps"
        interrupted.send_signal(signal.SIGINT)
        assert "interrupted" in interrupted.communicate(timeout=scaled_timeout(30))[0]
        assert interrupted.returncode == 130
        wait_until(lambda: open_ports(slow) == {22, 7700}, 10.0, "the interrupted measurement's port is closed")
        assert is_running(slow.node_pid("n0")) and is_running(firewalled.node_pid("n1"))  # both nodes keep training
