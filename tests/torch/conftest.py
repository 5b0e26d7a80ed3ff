"""Fixtures for the PyTorch tests. These run in one xdist group, so that large packages are imported only once."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from patience import PATIENT, be_patient

from tests.torch.fork_server import ForkServer


@pytest.fixture(scope="session")
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    """Provide a server that starts scripts quickly, by forking a process that has already imported PyTorch."""
    server = ForkServer(tmp_path_factory.mktemp("forks"))
    yield server
    server.close()


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the intervals at which members count and publish their steps, since tests mostly wait for those."""
    monkeypatch.setattr("gossip.loop.trainer.REPORT_S", 0.05)
    monkeypatch.setattr("gossip.protocol.reporting.REPORT_EVERY_S", 0.25)
    monkeypatch.setattr("gossip.protocol.members.membership.PROBE_INTERVAL_S", 0.25)
    monkeypatch.setattr("gossip.protocol.run_state.clock.PROVISIONAL_S", 0.5)  # a newcomer ends no run this early


@pytest.fixture
def patient(short_intervals: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the members in this process and in forks wait for each other, however long one of them stalls."""
    be_patient(monkeypatch)
    monkeypatch.setenv(PATIENT, "1")


@pytest.fixture(autouse=True)
def seeded_on_one_thread() -> None:
    """Seed PyTorch and use one thread. On busy cores, OpenMP makes even a tiny model's step take 0.3 s."""
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    torch.set_num_threads(1)
