"""Tests that the example hostfiles for renting cloud machines are valid, without calling any provider's CLI."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.builtin import spec
from gossip.commands.deploy import deploy
from gossip.deploy.clouds import CLOUDS
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.hostfile import parse_hostfile, read_hostfile

HOSTFILE = Path(__file__).parents[2] / "deploy" / "cloud-hosts.txt"


@pytest.mark.parametrize("cloud", CLOUDS)
def test_example_line_rents_a_machine_for_each_shard(cloud: str, tmp_path: Path) -> None:
    (line,) = re.findall(rf"{cloud}:.*", HOSTFILE.read_text(encoding="utf-8"))
    experiment = spec.load("mnist-mlp")
    state = StateFolder(tmp_path, "example")
    state.path.mkdir()
    plan = state.build_plan(state.with_owner_key(experiment), Options(), parse_hostfile(line, "hosts"))
    assert len(plan.hosts) == experiment.data.shards
    assert all(host.rental for host in plan.hosts)
    assert line in CliRunner().invoke(deploy, ["--help"]).output


def test_readme_shows_the_shipped_hostfile() -> None:
    page = HOSTFILE.with_name("README.md").read_text(encoding="utf-8")
    shown = page.partition("```text\n")[2].partition("```")[0]
    assert parse_hostfile(shown, "hosts") == read_hostfile(HOSTFILE)
