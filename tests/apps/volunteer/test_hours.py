"""Tests parsing and matching the daily time window of --hours."""

from datetime import datetime

import pytest

from gossip.apps.volunteer.hours import parse_hours
from gossip.errors import SpecError


def at(hour: int, minute: int = 0) -> datetime:
    return datetime(2026, 12, 24, hour, minute)


def test_window_can_span_midnight() -> None:
    """The end of the window is earlier than its start."""
    night = parse_hours("22-7")
    assert [hour for hour in range(24) if night.contains(at(hour))] == [0, 1, 2, 3, 4, 5, 6, 22, 23]


def test_window_includes_start_and_excludes_end() -> None:
    day = parse_hours("8:30 - 17")
    assert [day.contains(at(*time)) for time in ((8, 29), (8, 30), (16, 59), (17, 0))] == [False, True, True, False]
    assert all(parse_hours("0-24").contains(at(hour, 59)) for hour in range(24))


@pytest.mark.parametrize("text", ["", "22", "22-", "25-7", "22-7:60", "7-7", "24-24", "ten-six", "22-7-9", "-1-5"])
def test_invalid_window_raises_spec_error(text: str) -> None:
    with pytest.raises(SpecError, match="expected two different times of day, such as 22-7 or 18:30-23") as error:
        parse_hours(text)
    assert repr(text) in str(error.value)
