"""The lab of homes and routers (`analysis/bench/homelab.py`), for tests."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import homelab
import pytest
from netlab import NoMachinesError


@contextlib.contextmanager
def internet(round_trip_s: float = 0.04) -> Iterator[homelab.Internet]:
    """An empty lab. Skips where it, or a router that is added to it, cannot be had."""
    try:
        with homelab.internet(round_trip_s) as lab:
            yield lab
    except NoMachinesError as error:
        pytest.skip(str(error))
