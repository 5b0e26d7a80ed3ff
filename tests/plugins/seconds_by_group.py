"""A pytest plugin that reports where the tests' time goes. Load it with `pytest -p seconds_by_group`.

It counts CPU time too, including that of the processes which a test starts. With several workers on few cores, that is
what sets the length of a run, whereas a test's wall time depends on the tests beside it. A shared fixture is charged
to the first test that uses it.
"""

import contextlib
import os
from collections import defaultdict
from collections.abc import Generator
from dataclasses import dataclass
from itertools import starmap
from pathlib import Path, PurePosixPath

import psutil
import pytest

CPU_AT_START_S = pytest.StashKey[float]()


@dataclass
class Cost:
    cpu_s: float = 0.0
    wall_s: float = 0.0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seconds", type=Path, metavar="FILE", help="write each test's CPU and wall time to this file")


def cpu_s(item: pytest.Item) -> float:
    """Return the CPU time of this process and its descendants. Quick tests skip the slow search for living ones."""
    total_s = sum(os.times()[:4])
    if any(map(item.get_closest_marker, ("slow", "root", "soak"))):
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                total_s += sum(process.cpu_times()[:4])
    return total_s


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[CPU_AT_START_S] = cpu_s(item)
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown":
        report.cpu_s = max(0.0, cpu_s(item) - item.stash[CPU_AT_START_S])  # a killed server takes its forks' time along
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print the time of each folder or file directly under tests/, and write that of each test if asked to."""
    tests: dict[str, Cost] = defaultdict(Cost)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                tests[report.nodeid].cpu_s += getattr(report, "cpu_s", 0.0)
                tests[report.nodeid].wall_s += report.duration
    groups = defaultdict(list)
    for nodeid, cost in tests.items():
        groups[group_name(nodeid)].append(cost)
    if groups:
        terminalreporter.section("seconds per test group")
    for line in sorted(starmap(group_line, groups.items()), reverse=True):
        terminalreporter.line(line)
    if path := config.getoption("--seconds"):
        lines = (f"{cost.cpu_s:8.2f} {cost.wall_s:8.2f} {nodeid}\n" for nodeid, cost in tests.items())
        path.write_text("     CPU     wall test\n" + "".join(sorted(lines, reverse=True)), encoding="utf-8")


def group_line(name: str, costs: list[Cost]) -> str:
    cpu = sum(cost.cpu_s for cost in costs)
    wall = sum(cost.wall_s for cost in costs)
    return f"{cpu:8.1f} s of CPU {wall:8.1f} s of wall time {len(costs):5} tests  {name}"


def group_name(nodeid: str) -> str:
    """Return the group of a test, such as tests/sim for tests/sim/test_churn.py::test_x."""
    folders = PurePosixPath(nodeid.partition("::")[0]).parts
    return "/".join(folders[:2])
