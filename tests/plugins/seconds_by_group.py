"""A pytest plugin that prints how long each group of tests took. Load it with `pytest -p seconds_by_group`."""

from __future__ import annotations

from collections import Counter
from pathlib import PurePosixPath

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the time of each folder or file directly under tests/, including set-up and tear-down."""
    seconds: Counter[str] = Counter()
    tests: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                group = group_name(report.nodeid)
                seconds[group] += report.duration
                if report.when == "call":
                    tests[group] += 1
    if seconds:
        terminalreporter.section("seconds per test group")
    for group, duration_s in seconds.most_common():
        terminalreporter.line(f"{duration_s:8.1f} s  {tests[group]:5} tests  {group}")


def group_name(nodeid: str) -> str:
    """Return the group of a test, such as tests/sim for tests/sim/test_churn.py::test_x."""
    folders = PurePosixPath(nodeid.partition("::")[0]).parts
    return "/".join(folders[:2])
