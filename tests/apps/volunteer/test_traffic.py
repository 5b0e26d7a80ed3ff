"""Caps, and what is counted towards them."""

from __future__ import annotations

import os
from datetime import date, datetime
from pathlib import Path
from typing import Any

import psutil
import pytest
from lent_machine import devices

from gossip.apps.volunteer.traffic import Cap, Meter, TrafficLog, Used, cap_of
from gossip.errors import SpecError

TODAY = date(2026, 12, 24)


def test_caps_as_people_write_them() -> None:
    assert cap_of("5GB/month") == cap_of(" 5 gb / month ") == cap_of("5GB") == Cap(5e9, "month")
    assert cap_of("200MB/day") == Cap(200e6, "day")
    assert Cap(1, "month").next_begin(TODAY) == datetime(2027, 1, 1)
    assert Cap(1, "month").next_begin(date(2028, 1, 31)) == datetime(2028, 2, 1)
    assert Cap(1, "day").next_begin(date(2026, 12, 31)) == datetime(2027, 1, 1)


@pytest.mark.parametrize("text", ["", "5", "0GB/month", "5GB/year", "GB", "5GB/month/day", "-5GB"])
def test_anything_else_is_refused_in_one_line(text: str) -> None:
    with pytest.raises(SpecError, match="expected a size for each month or day") as refused:
        cap_of(text)
    assert repr(text) in str(refused.value)


def test_it_counts_over_restarts(tmp_path: Path) -> None:
    """A month's cap would be worth nothing if each reboot began a new one."""
    traffic_log = TrafficLog(tmp_path / "traffic.json")
    traffic_log.add(Used(100, 20), date(2026, 11, 30))
    traffic_log.add(Used(1, 2), TODAY.replace(day=1))
    traffic_log.add(Used(10, 20), TODAY)
    traffic_log.write()
    again = TrafficLog(tmp_path / "traffic.json")
    assert again.of("month", TODAY) == Used(11, 22) and again.of("day", TODAY) == Used(10, 20)
    (tmp_path / "traffic.json").write_text('{"2026-12-24": "much"}')
    assert TrafficLog(tmp_path / "traffic.json").of("month", TODAY) == Used()
    assert (tmp_path / "traffic.damaged").exists()


def status(t: float, sent: int, received: int) -> dict[str, Any]:
    return {"t": t, "node": "node", "event": "status", "line_sent": sent, "line_received": received}


def test_what_a_node_says_is_counted_once(tmp_path: Path) -> None:
    """It tells sums; and begins anew when its owner takes the swarm back."""
    meter = Meter(psutil.Process(), tmp_path)
    assert meter.on_event(status(1, 100, 1_000)) == Used(100, 1_000)
    assert meter.on_event(status(2, 150, 5_000)) == Used(50, 4_000)
    assert meter.on_event(status(3, 150, 5_000)) == Used(0, 0)
    assert meter.per_s() == 4_050
    meter.on_event({"t": 4, "node": "node", "event": "started"})
    assert meter.on_event(status(5, 7, 8)) == Used(7, 8)


def test_a_download_before_the_first_report_is_counted(tmp_path: Path) -> None:
    """Else a data set of gigabytes, begun each evening and never finished, would cost nothing."""
    devices(tmp_path, eth0=(1_000, 0))
    meter = Meter(psutil.Process(), tmp_path)
    devices(tmp_path, eth0=(1_400, 100))
    assert psutil.Process().io_counters().write_chars > 500 or os.write(os.open(os.devnull, os.O_WRONLY), bytes(500))
    assert meter.poll() == Used(0, 500) and meter.poll() == Used()
    assert meter.on_event(status(1, 100, 450)) == Used(100, 0)  # it was less
    assert meter.on_event(status(2, 100, 700)) == Used(0, 200)
    assert meter.poll() == Used()
