"""What the tests with PyTorch share. They are one xdist group, so that the trainers' packages are imported once."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.torch.fork_server import ForkServer


@pytest.fixture(scope="session")
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    server = ForkServer(tmp_path_factory.mktemp("forks"))
    yield server
    server.close()


@pytest.fixture(autouse=True)
def seeded_on_one_thread() -> None:
    """On busy cores, OpenMP's threads wait for each other so long that a tiny model's step takes 0.3 s."""
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    torch.set_num_threads(1)
