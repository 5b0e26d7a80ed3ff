"""Tests that a user's node keys derive from one identity, and that no two running nodes share a key."""

from __future__ import annotations

import io
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.cli import cli
from gossip.errors import SpecError
from gossip.identity.person import NodeNumber, Person, identity_file, read_person
from gossip.live.node_folder import NewKeys, NodeOptions
from gossip.platforms.files import is_private
from gossip.runs import RunFolder

ONE, OTHER = b"swarm--1", b"swarm--2"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path


def test_a_lost_disk_brings_the_same_key_back() -> None:
    """The key differs between swarms, so that a user cannot be tracked from run to run."""
    person = Person.new()
    person.save()
    assert is_private(identity_file())
    keys = NewKeys(NodeOptions(), ONE)
    before = keys.pair
    keys.release()
    shutil.rmtree(identity_file().parent)
    typed = f"{person.phrase.upper()}\n"
    found = CliRunner().invoke(cli, ["identity", "--restore"], input=typed, catch_exceptions=False)
    assert found.exit_code == 0 and read_person() == person
    assert NewKeys(NodeOptions(), ONE).pair == before != NewKeys(NodeOptions(), OTHER).pair


def test_two_nodes_in_one_swarm_have_two_keys(home: Path) -> None:
    """Nodes with the same key would evict each other. A key is reused once its node and its run folder are gone."""
    person = Person.new()
    first, second = NodeNumber(person, ONE), NodeNumber(person, ONE)
    assert first.secret != second.secret
    run = home / "run"
    run.mkdir()
    (run / "node.key").touch()
    first.keep_for(run)
    for number in (first, second):
        number.release()
    third = NodeNumber(person, ONE)
    assert third.secret == second.secret, "the first node may be started again"
    shutil.rmtree(run)
    assert NodeNumber(person, ONE).secret == first.secret


def test_without_an_identity_keys_are_drawn(home: Path) -> None:
    """A run folder keeps its existing key even if an identity is created later."""
    assert NewKeys(NodeOptions(), ONE).pair != NewKeys(NodeOptions(), ONE).pair
    assert not identity_file().parent.exists()
    run = RunFolder(home)
    kept = NewKeys(NodeOptions(key_file=run.node_key), ONE).pair
    Person.new().save()
    assert NewKeys(NodeOptions(run_dir=run.path), ONE).pair == kept


def test_what_is_wrong_is_said_once() -> None:
    """Each error explains the problem, and leaves the existing identity unchanged."""
    runner = CliRunner()
    shown = runner.invoke(cli, ["identity", "--name", "Anna"], catch_exceptions=False).output
    person = read_person()
    assert person is not None and person.name == "Anna" and person.phrase in shown and "Anna" in shown
    for words, text, why in (
        (["--restore"], Person.new().phrase, "holds another identity"),
        (["--restore"], "", "expected 12"),
        (["--name", "x" * 41], "", "at most 40"),
        (["--name", "a\x1b[2J"], "", "all of them visible"),
    ):
        found = runner.invoke(cli, ["identity", *words], input=io.BytesIO(text.encode()))
        assert isinstance(found.exception, SpecError) and why in str(found.exception), found.output
    assert read_person() == person
    identity_file().write_text("{")
    with pytest.raises(SpecError, match=r"identity\.json: cannot be read"):
        read_person()
