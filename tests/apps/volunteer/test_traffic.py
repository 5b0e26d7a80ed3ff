"""Tests the network traffic caps of `gossip volunteer`, and how a node's traffic is counted against them."""

from datetime import date, datetime
from pathlib import Path
from typing import Any

import pytest

from gossip.apps.volunteer.traffic import ByteCounts, Cap, Meter, TrafficLog, parse_traffic_cap
from gossip.errors import SpecError
from gossip.node.early_traffic import EarlyTraffic
from harness.live.processes import wait_until

TODAY = date(2026, 12, 24)


def test_cap_parsing_and_period_boundaries() -> None:
    assert (
        parse_traffic_cap("5GB/month")
        == parse_traffic_cap(" 5 gb / month ")
        == parse_traffic_cap("5GB")
        == Cap(5e9, "month")
    )
    assert parse_traffic_cap("200MB/day") == Cap(200e6, "day")
    assert Cap(1, "month").next_period_start(TODAY) == datetime(2027, 1, 1)
    assert Cap(1, "month").next_period_start(date(2028, 1, 31)) == datetime(2028, 2, 1)
    assert Cap(1, "day").next_period_start(date(2026, 12, 31)) == datetime(2027, 1, 1)


@pytest.mark.parametrize("text", ["", "5", "0GB/month", "5GB/year", "GB", "5GB/month/day", "-5GB"])
def test_invalid_cap_raises_spec_error(text: str) -> None:
    with pytest.raises(SpecError, match="expected a size for each month or day") as error:
        parse_traffic_cap(text)
    assert repr(text) in str(error.value)


def test_traffic_log_persists_across_restarts(tmp_path: Path) -> None:
    """A monthly cap would be useless if every reboot reset the count."""
    traffic_log = TrafficLog(tmp_path / "traffic.json")
    traffic_log.add(ByteCounts(100, 20), date(2026, 11, 30))
    traffic_log.add(ByteCounts(1, 2), TODAY.replace(day=1))
    traffic_log.add(ByteCounts(10, 20), TODAY)
    traffic_log.write()
    reloaded = TrafficLog(tmp_path / "traffic.json")
    assert reloaded.usage("month", TODAY) == ByteCounts(11, 22) and reloaded.usage("day", TODAY) == ByteCounts(10, 20)
    (tmp_path / "traffic.json").write_text('{"2026-12-24": "much"}')
    assert TrafficLog(tmp_path / "traffic.json").usage("month", TODAY) == ByteCounts()
    assert (tmp_path / "traffic.damaged").exists()


def status(t: float, sent: int, received: int) -> dict[str, Any]:
    """Return a node's status event. "line_sent" and "line_received" are its total bytes on the wire."""
    return {"t": t, "node": "node", "event": "status", "line_sent": sent, "line_received": received}


def test_meter_converts_totals_to_increments(tmp_path: Path) -> None:
    """A node reports running totals, which restart from zero when it is rolled back to a checkpoint."""
    meter = Meter(tmp_path / "run")
    assert meter.on_event(status(1, 100, 1_000)) == ByteCounts(100, 1_000)
    assert meter.on_event(status(2, 150, 5_000)) == ByteCounts(50, 4_000)
    assert meter.on_event(status(3, 150, 5_000)) == ByteCounts(0, 0)
    assert meter.bytes_per_s() == 4_050
    meter.on_event({"t": 4, "node": "node", "event": "started"})
    assert meter.on_event(status(5, 7, 8)) == ByteCounts(7, 8)


def test_download_before_the_first_report_is_counted(tmp_path: Path) -> None:
    """A node emits no status events while it downloads data, so it reports that traffic through `EarlyTraffic`.

    Otherwise a large download that is interrupted and restarted every evening would never count against the cap.
    """
    meter = Meter(tmp_path / "run")
    totals = [0, 0]
    with EarlyTraffic(tmp_path / "run").reporting(lambda: tuple(totals)):
        assert meter.poll() == ByteCounts()
        totals[:] = 20, 500
        assert wait_until(lambda: meter.poll().total, 20.0, "the node's report") == 520
        assert meter.poll() == ByteCounts()
        assert meter.on_event(status(1, 100, 700)) == ByteCounts(80, 200)
    assert meter.close() == ByteCounts() and not list(tmp_path.iterdir())


def test_first_second_of_training_is_counted_before_its_status(tmp_path: Path) -> None:
    """On a fast link, that second can use up a small cap."""
    meter = Meter(tmp_path / "run")
    meter.on_event(status(1, 100, 0) | {"step": 0})
    with EarlyTraffic(tmp_path / "run").reporting(lambda: (900_100, 0)):
        pass
    assert meter.poll() == ByteCounts(900_000, 0)
    for second in (2, 3):
        meter.on_event(status(second, 1_000_000 * second, 0) | {"step": second})
    assert not list(tmp_path.iterdir()), "the node stops reporting"


def test_meter_counts_an_interrupted_download(tmp_path: Path) -> None:
    meter = Meter(tmp_path / "run")
    with EarlyTraffic(tmp_path / "run").reporting(lambda: (1, 9_000)):
        pass
    assert meter.close() == ByteCounts(1, 9_000)


def test_negative_count_does_not_raise_the_cap(tmp_path: Path) -> None:
    """Version 0.3.0 stored a negative count when a VPN interface disappeared."""
    (tmp_path / "traffic.json").write_text('{"2026-12-23": [5, -7999999000], "2026-12-24": [1, 2]}')
    assert TrafficLog(tmp_path / "traffic.json").usage("month", TODAY) == ByteCounts(6, 2)


def test_meter_rate_ignores_clock_set_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Setting the clock back must not inflate the measured rate.

    The safety margin below the cap grows with the rate, so an inflated rate could pause training for the rest of the
    month.
    """
    meter = Meter(tmp_path / "run")
    for second, unix_s in enumerate((5_000, 5_001, 1_402)):
        monkeypatch.setattr("time.perf_counter", lambda second=second: float(second))
        meter.on_event(status(unix_s, 0, 1_000 * second))
    assert meter.bytes_per_s() == 1_000
