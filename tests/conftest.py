"""What holds for all tests: their options, their order, and the settings of property tests."""

from __future__ import annotations

import ctypes
import gc
import os
import re

import hypothesis
import pytest

from gossip.platforms import IS_WINDOWS

# Tests start in this order, and all others after them. With short tests at the end, no worker is left running alone.
LONGEST_FIRST = (
    "tests/platforms/test_wine.py", "tests/test_floors.py", "tests/deploy/", "tests/homes/", "tests/system/",
    "tests/released/", "tests/torch/",
)  # fmt: skip
# Tests of the commands that Windows refuses. They run shells, and stand-ins for ssh, systemd and clouds on the PATH.
OF_POSIX_COMMANDS = re.compile(
    r"tests/(deploy/test_(containers|first_boot|forwarder|logout|measure_command|measuring|queues\w*|remote|rented|systemd)"
    r"|apps/queue/test_(backends|database|queue|remote_process|unit)|process/test_(allocations|remote_process))\.py"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--swarm-seed", type=int, default=None, help="replay the drawn swarm scenarios with this one seed")


def pytest_configure(config: pytest.Config) -> None:
    """Property tests draw the same examples in every run, or others with `--hypothesis-seed N`.

    A failure prints its example, and a `@reproduce_failure` line that replays it. No limit depends on how busy the
    machine is; a test that hangs is ended by pytest's own timeout.
    """
    hypothesis.settings.register_profile(
        "gossip",
        derandomize=config.getoption("--hypothesis-seed") is None,
        database=None,
        print_blob=True,
        deadline=None,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("gossip")
    # No test downloads weights by accident. tests/backbones has tests that undo this.
    os.environ["HF_HUB_OFFLINE"] = "1"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sorts by LONGEST_FIRST. The tests of one file stay together, and in their order."""

    def rank(item: pytest.Item) -> int:
        return next((n for n, start in enumerate(LONGEST_FIRST) if item.nodeid.startswith(start)), len(LONGEST_FIRST))

    items.sort(key=rank)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if not IS_WINDOWS:
        return
    if OF_POSIX_COMMANDS.match(item.nodeid):
        pytest.skip("needs POSIX: gossip deploy, queue or unit")
    if marker := item.get_closest_marker("posix"):
        pytest.skip(f"needs POSIX: {marker.args[0]}")
    if (marker := item.get_closest_marker("not_under_wine")) and hasattr(ctypes.windll.ntdll, "wine_get_version"):
        pytest.skip(f"Wine {marker.args[0]}")


def pytest_collection_finish() -> None:
    """Collected tests and imported libraries live to the end: the garbage collector need not walk them again."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def runs_stay_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """A run whose events a test has written counts as running for longer than any test may take."""
    monkeypatch.setattr("gossip.runs.listing.SILENT_S", 600.0)


@pytest.fixture
def patient_loops(monkeypatch: pytest.MonkeyPatch) -> None:
    """A loop waits for its node's thread to count steps, answer and end, also where the machine stalls."""
    for name in ("member.LAST_COUNT_S", "node.CLOSE_S"):
        monkeypatch.setattr(f"gossip.loop.{name}", 30.0)
