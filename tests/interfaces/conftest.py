"""Runs tests against each interface, and leaves Keras's to the processes that test_backends.py starts."""

import os
from typing import Any

import pytest
from linear_members import INTERFACES, Train

collect_ignore = [] if "KERAS_BACKEND" in os.environ else ["test_keras.py"]


@pytest.fixture(
    params=["keras"]
    if "KERAS_BACKEND" in os.environ
    else ["numpy", *(pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("jax", "torch"))]
)
def train(request: Any) -> Train:
    pytest.importorskip(request.param)
    return INTERFACES[request.param]
