"""Tests for `--secret`: the keys derived from a shared secret, and which run folder a node resumes."""

import time
from pathlib import Path

import pytest

from gossip.builtin.live.node_folder import FolderClaim, claim_run_folder
from gossip.builtin.live.options import ExperimentOptions
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.errors import NetworkError, RunIsFinishedError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.previous_run import first_swarm_file, save_node_keys
from gossip.node.swarmfile import write_swarm_file
from gossip.platforms.files import is_private
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.shared_secret import SharedSecret, read_shared_secret

EXPERIMENT = load("two-machines")
SECRET = SharedSecret("a secret that nobody guesses, as it is drawn")
ADDRESS = "gossip-0.gossip:7700"


def test_all_nodes_derive_same_keys_from_secret_file(tmp_path: Path) -> None:
    """Each machine independently derives the first node's key and a valid ticket (an invitation to the swarm)."""
    path = tmp_path / "secret"
    first, other = read_shared_secret(path, may_create=True), read_shared_secret(path, may_create=False)
    assert is_private(path)
    ticket = other.ticket("GOSSIP-0.gossip:7700", now=time.time())
    assert ticket.seeds == ((ADDRESS, first.first_node.public),)
    assert ticket.swarm_id == first.swarm_id
    assert first.owner_key().public == other.owner_key().public
    assert len({first.swarm_key, first.first_node.secret, first.first_node.public}) == 3


def test_line_endings_and_bom_are_ignored(tmp_path: Path) -> None:
    """One machine may get the secret from a file, and another from an environment variable."""
    text = "0123456789abcdef" * 2
    for name, data in {"unix": f"{text}\n", "windows": f"\ufeff{text}\r\n", "variable": text}.items():
        (tmp_path / name).write_bytes(data.encode())
    ids = {read_shared_secret(path, may_create=False).swarm_id for path in tmp_path.iterdir()}
    assert ids == {SharedSecret(text).swarm_id}


@pytest.mark.parametrize("data", [b"", b"swordfish\n", b"\xff\xfe\xfd" * 20], ids=["empty", "short", "no text"])
def test_short_or_binary_secret_is_rejected(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "secret").write_bytes(data)
    with pytest.raises(NetworkError, match="expected 32 characters of text or more, as `openssl rand -hex 32`"):
        read_shared_secret(tmp_path / "secret", may_create=True)


def test_joining_node_does_not_create_secret(tmp_path: Path) -> None:
    """A new secret would match no swarm, so the node would never get in."""
    with pytest.raises(NetworkError, match="all nodes need this file"):
        read_shared_secret(tmp_path / "secret", may_create=False)
    assert not list(tmp_path.iterdir())


def test_ticket_in_place_of_address_is_rejected() -> None:
    with pytest.raises(NetworkError, match="expected HOST:PORT"):
        SECRET.ticket("AH6LDAUY7KCNH472MBMFHVFEBTVRAZPLXPXTBUKWYKTOABVM4A34", now=time.time())


# Choosing the run to resume when several nodes share one volume


def create_killed_run(folder: Path, keys: KeyPair) -> RunFolder:
    """Create the run folder that a killed node of this swarm would leave behind."""
    run = create_folder(EXPERIMENT, folder)
    save_node_keys(run, keys)
    write_swarm_file(run.path, first_swarm_file(EXPERIMENT.description, SECRET.swarm_key, keys, ()))
    return run


def find_node_folder(root: Path, *, joins: bool, run_dir: Path | None = None) -> FolderClaim:
    ticket = SECRET.ticket(ADDRESS, now=time.time()) if joins else None
    experiment = None if joins else EXPERIMENT
    node_folder = claim_run_folder(ExperimentOptions(run_dir=run_dir), experiment, ticket, SECRET, root)
    node_folder.release()
    return node_folder


def test_first_node_and_joiner_resume_only_their_own_runs(tmp_path: Path) -> None:
    """The other nodes dial the first node by its key, so the two roles must not swap folders."""
    first = create_killed_run(tmp_path / "first", SECRET.first_node)
    other = create_killed_run(tmp_path / "other", KeyPair.new())
    for joins, own_run, foreign_run in ((False, first, other), (True, other, first)):
        previous_run = find_node_folder(tmp_path, joins=joins).previous_run
        assert previous_run is not None and previous_run.run == own_run
        with pytest.raises(SpecError, match="holds a run, but"):
            find_node_folder(tmp_path, joins=joins, run_dir=foreign_run.path)


@pytest.mark.parametrize("joins", [False, True])
def test_finished_run_is_not_restarted(tmp_path: Path, joins: bool) -> None:
    """A container's restart policy would otherwise repeat the training forever."""
    create_killed_run(tmp_path / "other", KeyPair.new()).note(result={"outcome": "finished"})
    with pytest.raises(RunIsFinishedError, match="the run of this secret is finished"):
        find_node_folder(tmp_path, joins=joins)
