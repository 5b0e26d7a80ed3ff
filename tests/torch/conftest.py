"""Fixtures for the PyTorch tests. These run in one xdist group, so that large packages are imported only once."""

import multiprocessing
from collections.abc import Iterator

import pytest

from tests.torch.fork_server import ForkServer


@pytest.fixture(scope="session")
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    """Provide a server that starts scripts quickly, by forking a process that has already imported PyTorch."""
    server = ForkServer(tmp_path_factory.mktemp("forks"))
    yield server
    server.close()


@pytest.fixture(scope="session", autouse=True)
def _loader_workers_preloaded() -> None:
    """Let a DataLoader's workers start from a server that has imported these, which each would take seconds to do."""
    if "forkserver" in multiprocessing.get_all_start_methods():
        multiprocessing.set_forkserver_preload(["gossip.torch"])


@pytest.fixture(autouse=True)
def seeded_on_one_thread(short_intervals: None) -> None:
    """Seed PyTorch and use one thread. On busy cores, OpenMP makes even a tiny model's step take 0.3 s."""
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    torch.set_num_threads(1)
