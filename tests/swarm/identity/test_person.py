"""Tests that a user's node keys derive from one identity, and that no two running nodes share a key.

A `Person` is a user's identity. Each of its nodes in a swarm gets a number, from which the node's secret key is
derived. `NodeNumber` reserves such a number while the node runs.
"""

import io
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.builtin.live.node_folder import NewKeys
from gossip.builtin.live.options import ExperimentOptions
from gossip.commands.cli import cli
from gossip.errors import SpecError
from gossip.node.folder import RunFolder
from gossip.platforms.files import is_private
from gossip.swarm.identity.person import NodeNumber, Person, identity_file, read_person

SWARM_A = b"swarm--1"
SWARM_B = b"swarm--2"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path


def test_restored_identity_recovers_node_key() -> None:
    """The key differs between swarms, so that a user cannot be tracked from run to run."""
    person = Person.new()
    person.save()
    assert is_private(identity_file())
    keys = NewKeys(ExperimentOptions(), SWARM_A)
    original_keys = keys.pair
    keys.release()
    shutil.rmtree(identity_file().parent)
    phrase_input = f"{person.phrase.upper()}\n"
    result = CliRunner().invoke(cli, ["identity", "--restore"], input=phrase_input, catch_exceptions=False)
    assert result.exit_code == 0 and read_person() == person
    assert NewKeys(ExperimentOptions(), SWARM_A).pair == original_keys != NewKeys(ExperimentOptions(), SWARM_B).pair


def test_two_nodes_in_one_swarm_get_different_keys(home: Path) -> None:
    """Nodes with the same key would evict each other. A key is reused once its node and its run folder are gone."""
    person = Person.new()
    first, second = NodeNumber(person, SWARM_A), NodeNumber(person, SWARM_A)
    assert first.secret != second.secret
    run = home / "run"
    run.mkdir()
    (run / "node.key").touch()
    first.keep_for(run)
    for reservation in (first, second):
        reservation.release()
    third = NodeNumber(person, SWARM_A)
    assert third.secret == second.secret, "the first node's key stays reserved while its run folder exists"
    shutil.rmtree(run)
    assert NodeNumber(person, SWARM_A).secret == first.secret


def test_keys_are_random_without_identity(home: Path) -> None:
    """In addition, a run folder keeps its existing key even if an identity is created later."""
    assert NewKeys(ExperimentOptions(), SWARM_A).pair != NewKeys(ExperimentOptions(), SWARM_A).pair
    assert not identity_file().parent.exists()
    run = RunFolder(home)
    existing_keys = NewKeys(ExperimentOptions(key_file=run.node_key), SWARM_A).pair
    Person.new().save()
    assert NewKeys(ExperimentOptions(run_dir=run.path), SWARM_A).pair == existing_keys


def test_identity_command_rejects_invalid_input() -> None:
    """Each error explains the problem, and leaves the existing identity unchanged."""
    runner = CliRunner()
    output = runner.invoke(cli, ["identity", "--name", "Anna"], catch_exceptions=False).output
    person = read_person()
    assert person is not None and person.name == "Anna" and person.phrase in output and "Anna" in output
    for args, text, expected_error in (
        (["--restore"], Person.new().phrase, "holds another identity"),
        (["--restore"], "", "expected 12"),
        (["--name", "x" * 41], "", "at most 40"),
        (["--name", "a\x1b[2J"], "", "all of them visible"),
    ):
        result = runner.invoke(cli, ["identity", *args], input=io.BytesIO(text.encode()))
        assert isinstance(result.exception, SpecError) and expected_error in str(result.exception), result.output
    assert read_person() == person
    identity_file().write_text("{")
    with pytest.raises(SpecError, match=r"identity\.json: cannot be read"):
        read_person()
