"""Tests `gossip meet`, the meeting point of `gossip directory`, and the files in deploy/ that start one."""

import configparser
import contextlib
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from gossip.commands import meet
from gossip.commands.cli import cli
from gossip.swarm.net.meeting_session import MeetingSession, Registered
from gossip.swarm.net.security import KeyPair

DEPLOY = Path(__file__).parents[2] / "deploy"


@contextlib.contextmanager
def start_gossip(*args: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen([sys.executable, "-m", "gossip", *args], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def registered_at(port: int) -> Iterator[None]:
    """Keep a client registered with the meeting point on `port` for the duration of the block."""
    woken = threading.Event()
    session = MeetingSession(f"127.0.0.1:{port}", KeyPair.new(), wake=woken.set, registers=True)
    with contextlib.closing(session):
        assert woken.wait(30)
        assert isinstance(session.events()[0], Registered)
        yield


@pytest.mark.posix("SIGTERM")
def test_command_serves_without_numpy_and_ends_cleanly_on_sigterm() -> None:
    with start_gossip("meet", "--host", "127.0.0.1", "--port", "0") as process:
        assert process.stdout is not None
        with registered_at(int(re.findall(r"port (\d+)", process.stdout.readline())[0])):
            if (maps := Path(f"/proc/{process.pid}/maps")).exists():
                assert "numpy" not in maps.read_text()
            process.send_signal(signal.SIGTERM)
            assert process.wait(30) == 0
        output = process.stdout.read()
    assert "relays up to 20 mbit/s a link, and 100.0 GB a day in all" in output
    assert "connections 1, waiting 1, relays 0" in output


@pytest.mark.slow
def test_directory_runs_a_meeting_point(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as web_socket, socket.create_server(("127.0.0.1", 0)) as meet_socket:
        web_port = web_socket.getsockname()[1]
        port = meet_socket.getsockname()[1]
    args = f"--port {web_port} --meet-port {port} --meet-host 127.0.0.1 --relay-rate 1MB/s --relay-per-day 2GB".split()
    with start_gossip("directory", str(tmp_path), *args) as process:
        assert process.stdout is not None
        lines = [process.stdout.readline().strip() for _ in range(4)]
        assert lines[:2] == [f"http://localhost:{web_port}/", f"meeting point on port {port} (127.0.0.1)"]
        assert lines[3] == "relays up to 8 mbit/s a link, and 2.0 GB a day in all"
        with registered_at(port):
            process.terminate()
            process.wait(30)


def test_counters_are_printed_only_when_they_have_changed(capsys: pytest.CaptureFixture[str]) -> None:
    with meet.meeting_point(0, "127.0.0.1", None, 0.0) as point, registered_at(point.port):
        stop_flags = iter([False, False, True])
        meet.report_changes(point, lambda _: next(stop_flags))
        assert "relays nothing" in meet.startup_message(point)
    [line] = capsys.readouterr().out.splitlines()
    assert "waiting 1" in line


@pytest.mark.parametrize(
    ("args", "error"),
    [
        ("meet --host 127.0.0.1 --relay-rate 20", "'20': expected a number and a unit"),
        ("meet --host 127.0.0.1 --relay-per-day much", "or 0 for no relay"),
        ("directory runs --relay-per-day 0", "add --meet-port"),
        ("directory runs --meet-port 7701 --out site", "leave out --out"),
        ("directory runs --meet-port 8080", "the directory's own port"),
    ],
)
def test_wrong_options_are_explained(args: str, error: str) -> None:
    result = CliRunner().invoke(cli, args.split())
    assert (result.exit_code, error in result.output) == (2, True), result.output


def test_deploy_files_allow_enough_open_files() -> None:
    unit = configparser.ConfigParser()
    unit.read(DEPLOY / "gossip-meet.service")
    container = yaml.safe_load((DEPLOY / "compose-meet.yaml").read_text())["services"]["meet"]
    name, *args = container["command"].split()
    assert unit["Service"]["ExecStart"].split()[1:] == [name, *args]
    assert cli.commands[name].make_context(name, args).params["port"] == 7701
    assert min(int(unit["Service"]["LimitNOFILE"]), container["ulimits"]["nofile"]) > meet.DEFAULTS.connections_max
    assert container["network_mode"] == "host"
