"""Fixtures that run the model-averaging tests on each kind of `ParameterStore`.

tests/torch/test_exchange.py overrides them with stores that are backed by PyTorch tensors.
"""

import pytest

from tests.swarm.mixing.members import NewStore, array_store, device_store


@pytest.fixture(params=[array_store, device_store], ids=["array", "device"])
def new_store(request: pytest.FixtureRequest) -> NewStore:
    return request.param


@pytest.fixture
def new_device_store() -> NewStore:
    return device_store


@pytest.fixture
def new_bounding_store() -> NewStore:
    """Return a factory for a store that knows Adam's first moments, which it needs to limit Adam's steps."""
    return array_store
