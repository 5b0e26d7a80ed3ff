"""Tests `gossip ticket`, which needs only a run's folder.

A ticket's addresses are `seeds` in the parsed ticket and "doors" in the JSON output.
"""

import json
import time
from pathlib import Path

from click.testing import CliRunner

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.commands.cli import cli
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import Endpoint, SwarmFile, write_swarm_file
from gossip.swarm.description import RunDescription
from gossip.swarm.net.tickets import parse_ticket

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")


def test_ticket_lists_known_members_and_expiry(tmp_path: Path) -> None:
    """The run's own node comes first, followed by the last known members."""
    run = create_folder(EXPERIMENT, tmp_path / "run")
    write_swarm_file(
        run.path,
        SwarmFile(
            swarm_id="00" * 8,
            swarm_key="5a" * 32,
            spec_hash="00" * 8,
            key="01" * 32,
            address="192.0.2.1:7700",
            members=(Endpoint("192.0.2.2:7700", "02" * 32),),
        ),
    )
    result = CliRunner().invoke(cli, ["ticket", str(run.path), "--valid", "3 days", "--json"])
    assert result.exit_code == 0, result.output
    line, json_line = result.stdout.splitlines()
    ticket = parse_ticket(line.removeprefix("gossip node --join "))
    assert (
        [address for address, _ in ticket.seeds]
        == ["192.0.2.1:7700", "192.0.2.2:7700"]
        == json.loads(json_line)["doors"]
    )
    assert 3 * 86_400 - 60 < ticket.expiry - time.time() <= 3 * 86_400


def test_ticket_of_a_program_comes_with_the_command_that_runs_one(tmp_path: Path) -> None:
    run = RunFolder.create(RunDescription.of_program("torch", 100, ("weight 2x2",), "none"), tmp_path / "run")
    swarm = SwarmFile(swarm_id="00" * 8, swarm_key="5a" * 32, spec_hash="00" * 8, key="01" * 32, address="192.0.2.1:77")
    write_swarm_file(run.path, swarm)
    line, json_line = CliRunner().invoke(cli, ["ticket", str(run.path), "--json"]).stdout.splitlines()
    assert line == f"gossip run --join {json.loads(json_line)['ticket']} -- COMMAND"


def test_ticket_fails_without_a_listening_member(tmp_path: Path) -> None:
    run = create_folder(EXPERIMENT, tmp_path / "run")
    result = CliRunner().invoke(cli, ["ticket", str(run.path)])
    assert "knows no member that accepts connections" in str(result.exception)


def test_ticket_includes_and_names_the_only_public_address(tmp_path: Path) -> None:
    run = create_folder(EXPERIMENT, tmp_path / "run")
    private_members = tuple(Endpoint("192.168.1.10:7700", f"{number:02}" * 32) for number in range(2, 14))
    node_fields = {"key": "01" * 32, "address": "192.168.1.20:7700", "seeds": (Endpoint("192.0.2.2:7700", "ff" * 32),)}
    write_swarm_file(
        run.path,
        SwarmFile(swarm_id="00" * 8, swarm_key="5a" * 32, spec_hash="00" * 8, members=private_members, **node_fields),
    )
    result = CliRunner().invoke(cli, ["ticket", str(run.path), "--json"])
    assert json.loads(result.stdout.splitlines()[-1])["doors"][:2] == ["192.168.1.20:7700", "192.0.2.2:7700"]
    assert "only while a member runs at 192.0.2.2:7700\n" in result.stderr
