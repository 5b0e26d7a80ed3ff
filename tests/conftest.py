"""Shared pytest configuration: options, test order, platform skips, Hypothesis settings and fixtures."""

import ctypes
import gc
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from fork_server import ForkServer
from patience import PATIENT, be_patient

from gossip.platforms import IS_WINDOWS
from gossip.util.garbage import collector_paused
from harness.live.processes import ONE_THREAD

# The slowest tests start first, in this order, so that parallel workers finish at about the same time.
LONGEST_FIRST = (
    "tests/torch/", "tests/platforms/test_wine.py", "tests/interfaces/", "tests/deploy/", "tests/commands/",
    "tests/apps/board/", "tests/released/", "tests/homes/", "tests/system/",
)  # fmt: skip
# Tests of commands that manage Linux hosts. They use the local machine as the host, with fakes of ssh, systemd and
# cloud tools, so they are skipped on other systems.
LINUX_HOST_TESTS = re.compile(
    r"tests/(deploy/test_(containers|first_boot|forwarder|logout|measure_command|measuring|queues\w*|remote|rented|systemd)"
    r"|apps/queue/test_(backends|database|queue|remote_process|unit)|platforms/process/test_(allocations|remote_process))\.py"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--swarm-seed", type=int, default=None, help="replay the drawn swarm scenarios with this one seed")


def pytest_configure(config: pytest.Config) -> None:
    """Configure Hypothesis, and the environment variables that all tests share.

    Property tests draw the same examples in every run, unless `--hypothesis-seed N` is given. A failure prints its
    example, and a `@reproduce_failure` line that replays it. Hypothesis's time limits are disabled, since they fail on
    a busy machine. pytest's own timeout still ends a test that hangs.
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
    # Prevent accidental downloads of model weights. Some tests in tests/builtin/backbones override this.
    os.environ["HF_HUB_OFFLINE"] = "1"
    # Stop nodes from keeping the developer's machine awake. The tests of that feature enable it, with a fake desktop.
    os.environ["GOSSIP_KEEP_AWAKE"] = "0"
    # The tests run in parallel already, and these libraries' idle threads spin.
    for name in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "TF_NUM_INTRAOP_THREADS", "TF_NUM_INTEROP_THREADS"):
        os.environ[name] = "1"


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Apply `soak_except` to a function's cases. An unknown id is an error, since CI would lose that case."""
    cases = yield
    if isinstance(cases, list) and cases and (marker := cases[0].get_closest_marker("soak_except")):
        ids = [case.callspec.id for case in cases if hasattr(case, "callspec")]
        if not marker.args or not set(marker.args) <= set(ids):
            advice = f"expected some of its cases' ids, {ids}; the marker soak moves a whole test"
            pytest.fail(f"{cases[0].originalname} has soak_except{marker.args}: {advice}", pytrace=False)
        for case in cases:
            if case.callspec.id not in marker.args:
                case.add_marker(pytest.mark.soak)
    return cases


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sorts by LONGEST_FIRST. The tests of one file stay together, and in their order."""

    def rank(item: pytest.Item) -> int:
        return next((n for n, start in enumerate(LONGEST_FIRST) if item.nodeid.startswith(start)), len(LONGEST_FIRST))

    items.sort(key=rank)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if sys.platform == "linux":
        return
    if LINUX_HOST_TESTS.match(item.nodeid):
        pytest.skip("needs Linux: a host for gossip deploy, queue or unit")
    if marker := item.get_closest_marker("linux"):
        pytest.skip(f"needs Linux: {marker.args[0]}")
    if not IS_WINDOWS:
        return
    if marker := item.get_closest_marker("posix"):
        pytest.skip(f"needs POSIX: {marker.args[0]}")
    marker = item.get_closest_marker("not_under_wine")
    if marker and hasattr(ctypes.windll.ntdll, "wine_get_version"):
        pytest.skip(f"Wine {marker.args[0]}")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt collected tests and imported libraries from garbage collection, since they live until the end."""
    with collector_paused():
        try:
            return (yield)
        finally:
            gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _older_objects_frozen() -> None:
    """Exempt what earlier files have imported, too. With PyTorch or moto, each full collection would take 0.3 s."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def forks() -> Iterator[ForkServer | None]:
    """A server that starts `gossip` commands as forks, without their start-up time. Windows has none."""
    if IS_WINDOWS:
        yield None
        return
    server = ForkServer(os.environ | ONE_THREAD)
    yield server
    server.close()


@pytest.fixture
def runs_stay_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make runs count as running for 10 minutes after their last event, longer than any test may take."""
    monkeypatch.setattr("gossip.node.listing.STOPPED_AFTER_SILENCE_S", 600.0)


@pytest.fixture
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the intervals at which members count and publish their steps, since tests mostly wait for those."""
    monkeypatch.setattr("gossip.loop.sync.loop_as_trainer.REPORT_S", 0.05)
    monkeypatch.setattr("gossip.swarm.protocol.reporting.REPORT_EVERY_S", 0.25)
    monkeypatch.setattr("gossip.swarm.protocol.members.membership.PROBE_INTERVAL_S", 0.25)
    monkeypatch.setattr("gossip.swarm.protocol.run_state.model_progress.OFFER_EVERY_S", 0.25)
    monkeypatch.setattr("gossip.loop.stop_vote.WAIT_MIN_S", 1.0)


@pytest.fixture
def patient(short_intervals: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the members in this process and in forks wait for each other, however long one of them stalls."""
    be_patient(monkeypatch)
    monkeypatch.setenv(PATIENT, "1")


@pytest.fixture
def long_loop_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the timeouts with which a training loop waits for its node's thread, in case the machine stalls."""
    for name in ("joined_model.STEP_COUNT_TIMEOUT_S", "node.CLOSE_TIMEOUT_S"):
        monkeypatch.setattr(f"gossip.loop.{name}", 30.0)
    monkeypatch.setattr("gossip.loop.stop_vote.WAIT_MIN_S", 1.0)  # most tests leave before the end, one by one


@pytest.fixture
def bus_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a private D-Bus daemon."""
    monkeypatch.setattr("gossip.platforms.dbus.TIMEOUT_S", 20.0)  # for a busy machine
    if sys.platform != "linux" or shutil.which("dbus-daemon") is None:
        pytest.skip("needs Linux with dbus-daemon")
    config = tmp_path / "bus.conf"
    config.write_text(
        f'<busconfig><type>session</type><listen>unix:path={tmp_path}/bus</listen><policy context="default">'
        '<allow send_destination="*" eavesdrop="true"/><allow eavesdrop="true"/><allow own="*"/></policy></busconfig>'
    )
    command = ["dbus-daemon", f"--config-file={config}", "--print-address", "--nofork"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as bus:
        assert bus.stdout is not None
        yield bus.stdout.readline().strip()
        bus.terminate()
