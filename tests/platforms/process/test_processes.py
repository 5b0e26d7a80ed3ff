"""Tests identifying background processes by their records, and stopping them with SIGTERM before SIGKILL."""

import os
import signal
import sys
from pathlib import Path

import pytest

from gossip.platforms.process.processes import (
    end_processes,
    is_alive,
    last_gossip_error,
    last_lines,
    pid_from_record,
    process_identity,
    process_record,
    start_in_background,
)
from harness.live.processes import wait_until


def test_process_record_does_not_match_a_reused_pid() -> None:
    """The start time ("born") and the boot id must match too: after a reboot, even pid and start time may repeat."""
    process = start_in_background([sys.executable, "-c", "import time; time.sleep(600)"])
    record = process_record(process.pid)
    identity = process_identity(process.pid)
    record_without_boot_id = {name: record[name] for name in ("pid", "born")}
    try:
        # In its own session, the process survives the closing of our terminal.
        assert sys.platform == "win32" or os.getsid(process.pid) == process.pid
        assert pid_from_record(record) == pid_from_record(record_without_boot_id) == process.pid
        assert is_alive(process.pid, identity)
        assert pid_from_record(record | {"born": "1"}) == pid_from_record(record | {"boot": "another"}) == 0
    finally:
        process.kill()
    wait_until(lambda: pid_from_record(record) == 0, 10.0, "the zombie counts as ended")
    assert not is_alive(process.pid, identity) and pid_from_record({}) == 0
    assert pid_from_record(process_record(process.pid)) == 0  # a record made after the process has exited
    process.wait()


@pytest.mark.slow
def test_end_processes_kills_only_those_that_ignore_sigterm(tmp_path: Path) -> None:
    """Also checks that a secret can be passed through standard input, and that the last error can be read."""
    log = tmp_path / "log"
    with log.open("wb") as output:
        obeys_sigterm = start_in_background(
            ["sh", "-c", "cat; echo; echo gossip: no luck; exec sleep 600"], stdin_data=b"TICKET", output=output
        )
    ignores_sigterm = start_in_background(
        ["sh", "-c", f"trap '' TERM; touch {tmp_path}/ready; while true; do sleep 0.1; done"]
    )
    wait_until(lambda: (tmp_path / "ready").exists() and len(last_lines(log)) == 2, 10.0, "both run")
    assert last_lines(log)[0] == "TICKET" and last_gossip_error(last_lines(log)) == "no luck"
    pids = [obeys_sigterm.pid, ignores_sigterm.pid]
    assert end_processes(pids, 0.5, kills=False) == [ignores_sigterm.pid]
    assert end_processes(pids, 0.5) == [ignores_sigterm.pid]
    assert (obeys_sigterm.wait(), ignores_sigterm.wait()) == (-signal.SIGTERM, -signal.SIGKILL)
