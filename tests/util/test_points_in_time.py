"""Tests for parsing and formatting points in time."""

import time

import pytest

from gossip.errors import SpecError
from gossip.util.points_in_time import EXPECTED, format_local_time, parse_past_time

DAY_S = 86_400
NOW = time.mktime((2026, 3, 4, 15, 0, 0, 0, 0, -1))


@pytest.mark.parametrize(
    ("text", "ago_s"),
    [
        ("14:30", 1_800),
        ("14:59:30", 30),
        ("15:30", DAY_S - 1_800),
        ("2026-03-04 14:00", 3_600),
        ("2026-03-03T15:00", DAY_S),
        ("20m", 1_200),
        ("20 min ago", 1_200),
        ("20 minutes ago", 1_200),
        (" 2h ", 7_200),
        ("90 s", 90),
    ],
)
def test_time_resolves_to_its_latest_past_occurrence(text: str, ago_s: float) -> None:
    assert parse_past_time(text, NOW) == NOW - ago_s


@pytest.mark.parametrize(
    "text", ["", "ago", "now", "25:00", "2026-02-30 10:00", "2026-03-05 10:00", "-5 min", "20", "50%"]
)
def test_invalid_time_error_shows_the_expected_format(text: str) -> None:
    with pytest.raises(SpecError) as error:
        parse_past_time(text, NOW)
    assert str(error.value) == f"{text!r}: expected {EXPECTED}"


def test_clock_text_includes_the_date_unless_it_is_today() -> None:
    assert (
        format_local_time(NOW - 60, NOW) == "14:59:00" and format_local_time(NOW - DAY_S, NOW) == "2026-03-03 15:00:00"
    )


@pytest.mark.posix("tzset")
def test_yesterday_is_not_24_hours_ago_when_summer_time_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """The day on which daylight saving time ends has 25 hours, so subtracting 24 hours would turn 23:30 into 00:30."""
    try:
        with monkeypatch.context() as zone:
            zone.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            now = time.mktime((2026, 10, 25, 9, 0, 0, 0, 0, -1))
            assert format_local_time(parse_past_time("23:30", now), now) == "2026-10-24 23:30:00"
    finally:
        time.tzset()
