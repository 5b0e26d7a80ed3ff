"""The stores on which the tests of the exchange run. tests/torch/test_exchange.py runs them on PyTorch's tensors."""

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
    """A store that has Adam's first moments too, and so can bound its steps. An `ArrayModel` has none."""
    return array_store
