"""Tests identifying background processes by their records, and stopping them with SIGTERM before SIGKILL."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest
from processes import wait_until

from gossip.process.processes import (
    end_processes,
    error_in,
    is_alive,
    last_lines,
    mark_of,
    pid_in,
    record_of,
    start_in_background,
)


def test_a_record_means_one_process_and_no_later_one() -> None:
    """Ids are reused, and after a reboot a process with the same id may even have begun at the same moment."""
    process = start_in_background([sys.executable, "-c", "import time; time.sleep(600)"])
    record = record_of(process.pid)
    mark = mark_of(process.pid)
    earlier_version = {name: record[name] for name in ("pid", "born")}
    try:
        # In its own session, the process survives the closing of our terminal.
        assert sys.platform == "win32" or os.getsid(process.pid) == process.pid
        assert pid_in(record) == pid_in(earlier_version) == process.pid and is_alive(process.pid, mark)
        assert pid_in(record | {"born": "1"}) == pid_in(record | {"boot": "another"}) == 0
    finally:
        process.kill()
    wait_until(lambda: pid_in(record) == 0, 10.0, "the zombie counts as ended")
    assert not is_alive(process.pid, mark) and pid_in({}) == 0
    assert pid_in(record_of(process.pid)) == 0  # it was gone before it could be recorded
    process.wait()


@pytest.mark.slow
def test_only_who_does_not_leave_is_killed(tmp_path: Path) -> None:
    """Also checks that a secret can be passed through standard input, and that the last error can be read."""
    log = tmp_path / "log"
    with log.open("wb") as output:
        polite = start_in_background(
            ["sh", "-c", "cat; echo; echo gossip: no luck; exec sleep 600"], given=b"TICKET", output=output
        )
    stubborn = start_in_background(
        ["sh", "-c", f"trap '' TERM; touch {tmp_path}/ready; while true; do sleep 0.1; done"]
    )
    wait_until(lambda: (tmp_path / "ready").exists() and len(last_lines(log)) == 2, 10.0, "both run")
    assert last_lines(log)[0] == "TICKET" and error_in(last_lines(log)) == "no luck"
    both = [polite.pid, stubborn.pid]
    assert end_processes(both, 0.5, kills=False) == [stubborn.pid]
    assert end_processes(both, 0.5) == [stubborn.pid]
    assert (polite.wait(), stubborn.wait()) == (-signal.SIGTERM, -signal.SIGKILL)
