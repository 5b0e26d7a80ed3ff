"""Waits for something that another thread or process does."""

import time
from collections.abc import Callable
from typing import Any

TIMEOUT_S = 240.0  # enough to compile the kernels on a busy machine


def wait_until(condition: Callable[[], Any], every_s: float = 0.05, timeout_s: float = TIMEOUT_S) -> Any:
    """Poll `condition` every `every_s` seconds, and return its first true value. Fail after `timeout_s` seconds."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline, f"still waiting after {timeout_s:.0f} s"
        time.sleep(every_s)
    return value
