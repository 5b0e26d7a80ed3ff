"""Parameter store fixtures for the exchange tests. tests/torch/test_exchange.py substitutes PyTorch stores."""

from __future__ import annotations

import pytest

from tests.mixing.members import NewStore, array_store, device_store


@pytest.fixture(params=[array_store, device_store], ids=["array", "device"])
def new_store(request: pytest.FixtureRequest) -> NewStore:
    return request.param


@pytest.fixture
def new_device_store() -> NewStore:
    return device_store


@pytest.fixture
def new_bounding_store() -> NewStore:
    """Return a store factory with access to Adam's first moments, which bounding the step size requires."""
    return array_store
