"""Tests for the owner's key file, signed commands, and the confirmation prompt of `gossip stop --run`."""

import contextlib
import os
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from loopback import closed_address

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.commands.cli import cli
from gossip.errors import NetworkError
from gossip.node.find_swarm import FoundSwarm
from gossip.node.owner_client import connect_client
from gossip.platforms.files import is_private
from gossip.swarm.identity.owner import OwnerKey, SwarmName, load_owner_key, signed_bytes, verifier
from gossip.swarm.net.security import mint_permit
from gossip.swarm.net.tickets import mint

KEY = OwnerKey(b"o" * 32)
SWARM = SwarmName(b"the spec", b"swarm id")
texts = st.text(st.characters(min_codepoint=32, max_codepoint=126), max_size=12)


def test_verifier_accepts_signed_and_rejects_altered_commands() -> None:
    command = KEY.command(SWARM, 7, "set lr", "0.01")
    assert verifier(KEY.public, SWARM)(command)
    for forged in (
        replace(command, sequence=8),
        replace(command, value="0.02"),
        replace(command, name="set l", value="r0.01"),
        replace(command, signature=bytes(64)),
    ):
        assert not verifier(KEY.public, SWARM)(forged)


def test_command_is_valid_for_one_swarm_only() -> None:
    """A command is rejected for another experiment, for another run of the same experiment, and from another owner."""
    verify = verifier(KEY.public, SWARM)
    assert not verify(KEY.command(replace(SWARM, spec_hash=b"another."), 1, "stop"))
    assert not verify(KEY.command(replace(SWARM, swarm_id=b"another."), 1, "stop"))
    assert not verify(OwnerKey.new().command(SWARM, 1, "stop"))
    assert not verifier("", SWARM)(KEY.command(SWARM, 1, "stop")), "a swarm without an owner"


@given(st.tuples(st.integers(1, 9), texts, texts), st.tuples(st.integers(1, 9), texts, texts))
def test_no_two_commands_have_the_same_bytes(first: tuple[int, str, str], second: tuple[int, str, str]) -> None:
    """Otherwise one signature would be valid for both commands."""
    assert (signed_bytes(SWARM, *first) == signed_bytes(SWARM, *second)) == (first == second)


@pytest.mark.posix("chmod")
def test_key_file_is_private_and_never_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "owner.key"
    KEY.save(path)
    assert is_private(path)
    assert load_owner_key(path).public == KEY.public
    with pytest.raises(NetworkError, match="never overwritten"):
        OwnerKey.new().save(path)
    path.chmod(0o640)
    with pytest.raises(NetworkError, match="chmod 600"):
        load_owner_key(path)


def test_invalid_or_missing_key_file_raises(tmp_path: Path) -> None:
    path = tmp_path / "node.key"
    path.write_text("gossip secret key 1: " + "00" * 32)
    path.chmod(0o600)
    with pytest.raises(NetworkError, match="not a gossip owner key file; gossip owner-key FILE makes one"):
        load_owner_key(path)
    with pytest.raises(NetworkError, match="cannot read"):
        load_owner_key(tmp_path / "none")
    with pytest.raises(NetworkError, match="cannot create"):
        KEY.save(tmp_path / "none" / "owner.key")


@pytest.fixture
def stop_args(tmp_path: Path) -> list[str]:
    """Return the arguments of `gossip stop --run`, with a ticket for a local port at which nothing listens."""
    KEY.save(tmp_path / "owner.key")
    ticket = mint(b"s" * 32, [(closed_address(), b"k" * 32)], now=time.time()).text()
    return ["stop", "--run", ticket, "--owner-key", str(tmp_path / "owner.key")]


def run_in_terminal(answer: str, args: list[str], stdout: int | None = None) -> tuple[str, int]:
    """Run `gossip` in a pseudo-terminal, type `answer`, and return the terminal's output and the exit status.

    `stdout` redirects the standard output, as a pipe to `tee` would.
    """
    pty = pytest.importorskip("pty", reason="needs POSIX")
    master_fd, terminal_fd = pty.openpty()
    os.write(master_fd, answer.encode())
    process = subprocess.Popen(
        [sys.executable, "-m", "gossip", *args],
        stdin=terminal_fd,
        stdout=terminal_fd if stdout is None else stdout,
        stderr=terminal_fd,
    )
    os.close(terminal_fd)
    text = b""
    with contextlib.suppress(OSError):  # raised once the process has closed the terminal
        while data := os.read(master_fd, 4096):
            text += data
    os.close(master_fd)
    return text.decode(), process.wait()


@pytest.mark.slow
def test_stop_run_asks_for_confirmation(stop_args: list[str]) -> None:
    """`gossip stop --run RUN` stops all nodes, and is easily confused with `gossip stop RUN`, which stops one node."""
    for answer in ("\n", "n\n"):
        text, status = run_in_terminal(answer, stop_args)
        assert "End the run on every node of the swarm, for good? [y/N]" in text and "Aborted" in text
        assert status == 1 and "gossip:" not in text, "a declined command must not be sent"
    text, status = run_in_terminal("n\n", stop_args, stdout=subprocess.DEVNULL)
    assert "for good? [y/N]" in text and status == 1, "the prompt must appear even if stdout is redirected"
    text, _ = run_in_terminal("y\n", stop_args)
    assert "for good?" in text and "gossip: no member answers" in text


def test_stop_run_skips_prompt_with_yes_or_without_terminal(stop_args: list[str]) -> None:
    """A script cannot answer a prompt, and --yes confirms in advance."""
    text, _ = run_in_terminal("", [*stop_args, "--yes"])
    assert "for good?" not in text and "gossip: no member answers" in text
    result = CliRunner().invoke(cli, stop_args)
    assert "for good?" not in result.output and "no member answers" in str(result.exception)


def test_connecting_to_finished_run_reports_it_is_over(tmp_path: Path) -> None:
    """The error must not suggest a port or firewall problem when the nodes have simply finished."""
    run = create_folder(load("mnist-mlp"), tmp_path / "run")
    with socket.socket() as placeholder:  # finds a port at which nothing listens afterwards
        placeholder.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{placeholder.getsockname()[1]}", bytes(32)
    swarm = FoundSwarm(mint_permit(bytes(32), valid_for_s=60.0, now=time.time()), (endpoint,), run)
    run.note(result={"outcome": "left"})
    with pytest.raises(NetworkError, match="check that the node runs"):
        connect_client(swarm)
    run.note(result={"outcome": "finished"})
    with pytest.raises(NetworkError, match="this run is over, so there is no node to contact"):
        connect_client(swarm)
