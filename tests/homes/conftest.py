"""Fixtures that run gossip in simulated home networks, and print the processes' logs when a test fails."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fork_server import ForkServer
from home_lab import Commands, internet

from harness.live.homelab import Internet
from harness.live.netlab import NoMachinesError


@pytest.fixture
def net() -> Iterator[Internet]:
    with internet() as lab:
        yield lab


@pytest.fixture
def gossip(net: Internet, tmp_path: Path, forks: ForkServer, request: pytest.FixtureRequest) -> Iterator[Commands]:
    commands = Commands(tmp_path, forks)
    yield commands
    if getattr(request.node, "has_failed", False):
        print("\n".join(process.diagnostics() for process in commands.processes))
    for process in commands.processes:
        process.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Any:
    report = yield
    if report.when == "call" and report.failed:
        item.has_failed = True  # type: ignore[attr-defined]
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Any:
    """Skip a test if its simulated router needs a program that is not installed.

    This must be a hook, because pytest does not pass a test's exceptions to fixtures such as `net`.
    """
    try:
        return (yield)
    except NoMachinesError as error:
        pytest.skip(str(error))
