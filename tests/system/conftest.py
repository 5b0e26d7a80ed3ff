"""Fixtures that start processes, end them, and show their last events when a test fails."""

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fork_server import ForkServer
from gate import Gate
from node_inputs import SMALL_MODEL, Start, WriteSpec, spec_text
from patience import PATIENT

from gossip.platforms import IS_WINDOWS
from harness.live.paced import PACED
from harness.live.processes import ONE_THREAD, GossipProcess

# Tests spend much of their time waiting for a node's next status event, or for a check that it makes every few seconds.
SHORT_INTERVALS = {
    "gossip.swarm.protocol.reporting.REPORT_EVERY_S": 0.25,
    "gossip.swarm.protocol.connections.reachability.FIRST_TEST_S": 1.0,
    "gossip.swarm.protocol.connections.reachability.RETRY_INTERVAL_S": 1.0,
    "gossip.swarm.protocol.run_state.shown_work.AUDIT_INTERVAL_S": 1.0,
}


@pytest.fixture(scope="session", autouse=True)
def forks() -> Iterator[ForkServer | None]:
    """Run the fork server. It compiles the kernels, so even tests that do not fork never wait for the compiler."""
    if IS_WINDOWS:
        yield None
        return
    server = ForkServer(os.environ | ONE_THREAD, SHORT_INTERVALS)
    yield server
    server.close()


@pytest.fixture
def start(tmp_path: Path, request: pytest.FixtureRequest, forks: ForkServer) -> Iterator[Start]:
    """A function that runs `gossip *args` in the test's folder: as a fork, or with forks=None in a new interpreter."""
    processes: list[GossipProcess] = []

    def start(*args: Any, name: str = "", cwd: Path = tmp_path, **options: Any) -> GossipProcess:
        name = name or f"p{len(processes)}"
        processes.append(GossipProcess(*args, cwd=cwd, name=name, **({"forks": forks} | options)))
        return processes[-1]

    yield start
    for process in processes:
        process.close()
    if getattr(request.node, "has_failed", False):
        print("\n".join(process.diagnostics() for process in processes))


@pytest.fixture
def start_node(start: Start, tmp_path: Path) -> Start:
    """A function that starts a node on loopback, with its run folder inside the test's folder.

    Its steps are slowed down (`paced.py`), so that it leaves the cores free. Pass prefix=() for full speed.
    """
    count = iter(range(100))

    def start_node(*args: Any, name: str = "", prefix: tuple[str, ...] = PACED, **options: Any) -> GossipProcess:
        name = name or f"node{next(count)}"
        defaults = ("--listen", "tcp://127.0.0.1:0", "--run-dir", tmp_path / name, "--name", name)
        # Options in `args` come later, so they override the defaults.
        return start("node", *defaults, *args, name=name, prefix=prefix, **options)

    return start_node


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the test's forks wait for each other, however long one of them stalls."""
    monkeypatch.setenv(PATIENT, "1")


@pytest.fixture
def gate(patient: None, tmp_path: Path) -> Gate:
    return Gate(tmp_path / "gate")


@pytest.fixture
def write_spec(tmp_path: Path) -> WriteSpec:
    """A function that writes an experiment file and returns its path. It takes settings as section_key=value.

    The model is SMALL_MODEL, unless `model_preset` is given.
    """

    def write(file: str = "test.toml", **changes: Any) -> Path:
        path = tmp_path / file
        model = {} if "model_preset" in changes else SMALL_MODEL
        path.write_text(spec_text(**model | changes), encoding="utf-8")
        return path

    return write


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A port on loopback that refuses connections, and that no other process can take during the test."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock.getsockname()[1]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Any:
    report = yield
    if report.when == "call" and report.failed:
        item.has_failed = True  # type: ignore[attr-defined]
    return report
