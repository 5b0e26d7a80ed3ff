"""Tests the command `gossip deploy measure`, with local folders as hosts.

`ssh` is a script that runs the command locally. Each host has a fake gossip that reports a fixed speed, so that the
expected results are known.
"""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from gossip.builtin.spec import load
from gossip.commands.cli import cli
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.hostfile import parse_hostfile

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")
# A fake ssh that runs the command locally. The host named "off" is unreachable.
SSH = """#!/bin/sh
while [ "$1" != "--" ]; do shift; done
if [ "$2" = off ]; then echo 'ssh: connect to host off port 22: No route to host' >&2; exit 255; fi
exec sh -c "$3"
"""


def install_fake_gossip(home: Path, host: str, steps_per_s: float) -> None:
    """Install a fake gossip whose `plan` reports this speed, and which gives 127.0.0.1 as the host's address."""
    costs = {"step_s": 0.5 / steps_per_s, "slowdown": 2.0, "exchange_s": 0.001, "on_trainer_s": 0.0005}
    costs |= {"offer_bytes": 9e3, "answer_bytes": 6e3, "blocks": 0.25, "with_momentum": False}
    measured = costs | {"steps": 1_000, "exchanges": 100}
    plan = {
        "parameters": 44_426,
        "threads": 1,
        "measured": measured,
        "traffic": {"up_per_s": 1e4},
        "time": {"batch": 32},
    }
    python = home / ".gossip" / "digits" / host / "env" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(
        f"#!/bin/sh\ncase \"$*\" in *'gossip plan'*) echo '{json.dumps(plan)}';; *) echo 127.0.0.1;; esac\n"
    )
    python.chmod(0o700)
    (python.parents[2] / "installed.json").write_text("{}")


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    command = tmp_path / "bin" / "ssh"
    command.parent.mkdir()
    command.write_text(SSH)
    command.chmod(0o700)
    monkeypatch.setenv("PATH", f"{command.parent}:/usr/bin:/bin")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    monkeypatch.setenv("GOSSIP_DEPLOY_STATE", str(tmp_path / "state"))
    return tmp_path


def measure(home: Path, *lines: str) -> tuple[Result, dict[str, Any]]:
    """Plan a deployment from these hostfile lines, measure it, and return the command's result and JSON report."""
    hosts = parse_hostfile("\n".join(lines), "hosts")
    state = StateFolder(home / "state", "digits")
    with state.exclusive_lock():
        state.plan(EXPERIMENT, Options(python=sys.executable), hosts)
    result = CliRunner().invoke(cli, ["deploy", "measure", "--json", "--megabytes", "0.5"])
    return result, json.loads(next((line for line in result.output.splitlines() if line.startswith("{")), "{}"))


@pytest.mark.slow
def test_measure_reports_slow_and_unreachable_hosts(home: Path) -> None:
    """The unreachable host does not block the others, and the report is saved."""
    install_fake_gossip(home, "new", 1_000.0)
    install_fake_gossip(home, "old", 150.0)
    install_fake_gossip(home, "also-new", 900.0)
    result, report = measure(
        home, "new listen=21000 slots=2 price=0.5", "old listen=21100", "also-new listen=21200", "off"
    )
    assert result.exit_code == 1 and "off  failed: cannot be reached" in result.output, result
    speeds = {host["host"]: round(host["steps_per_s"]) for host in report["hosts"]}
    assert speeds == {"new": 2_000, "old": 150, "also-new": 900, "off": 0}  # "new" runs two nodes
    # Steps per unit of currency are steps per hour divided by the hourly price.
    assert report["hosts"][0]["steps_per_money"] == pytest.approx(3600 * 2_000 / 0.5)
    assert len(report["links"]) == 6  # both directions between the three reachable hosts
    assert all(link["round_trip_s"] > 0 and link["bytes_per_s"] > 0 for link in report["links"])
    assert report["verdict"][0].startswith("old is slow: 150 steps/s per node, against a median of 900")
    assert json.loads((home / "state" / "digits" / "measured.json").read_text()) == report


def test_measure_fails_if_gossip_is_not_installed(home: Path) -> None:
    """Each host gets a line of advice, and no empty measured.json is written."""
    result, report = measure(home, "lab1", "lab2")
    assert result.exit_code == 1 and not report
    assert result.output.count("gossip is not installed there yet; run gossip deploy up first") == 2
    assert not (home / "state" / "digits" / "measured.json").exists()


@pytest.mark.slow
def test_measure_advises_to_replace_a_gossip_that_lacks_our_modules(home: Path) -> None:
    """A host that an earlier release deployed to must not be reported as unreachable for the others."""
    install_fake_gossip(home, "new", 1_000.0)
    install_fake_gossip(home, "old", 1_000.0)
    python = home / ".gossip/digits/old/env/bin/python"
    python.write_text(python.read_text().replace("echo 127.0.0.1", "exit 1"))
    result, _ = measure(home, "new listen=21300", "old listen=21400")
    assert result.exit_code == 1 and "old  failed: its gossip cannot list its addresses" in result.output
