"""Tests date parsing and the features derived from date columns."""

from datetime import date, datetime, timedelta
from pathlib import Path

import numpy as np
import pytest

from gossip.data.sources.dates import parse_dates
from gossip.data.sources.features import compute_named_features, date_features, describe_columns, source_title
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.opening import open_source
from gossip.errors import DataError

CHRISTMAS_EVE_DAYS = (date(2026, 12, 24) - date(1970, 1, 1)).days
TIMESTAMPS = [datetime(2026, 1, 3, 7, 30) + timedelta(days=11 * n, hours=n % 9) for n in range(60)]


@pytest.mark.parametrize(
    ("cell", "hours"),
    [
        ("2026-12-24", np.nan),
        ("2026/12/24 14:30", 14.5),
        ("2026-12-24T14:30:00.123Z", 14.5),
        ("2026-12-24 14:30:00+01:00", 14.5),
        ("24.12.2026", np.nan),
        ("24.12.26, 14:30", 14.5),
        ("12/24/2026 2:30 PM", 14.5),
        ("12/24/26 12:30 a.m.", 0.5),
        ("24-Dec-2026", np.nan),
        ("24. Dezember 2026", np.nan),
        ("December 24, 2026", np.nan),
        ("Thu, 24 Dec 2026 14:30:00 GMT", 14.5),
    ],
)
def test_common_date_formats_are_parsed(cell: str, hours: float) -> None:
    dates = parse_dates([cell, ""])
    assert dates is not None
    assert dates.is_order_certain
    assert dates.days[0] == CHRISTMAS_EVE_DAYS
    assert np.isnan(dates.days[1])
    assert dates.hours[0] == hours or (np.isnan(dates.hours[0]) and np.isnan(hours))


@pytest.mark.parametrize(
    "cell", ["1.2.3", "192.168.1.10", "2026-13-01", "31/31/2026", "3/4", "cat", "May", "A-12-24", "٣"]
)
def test_non_dates_are_rejected(cell: str) -> None:
    assert parse_dates([cell]) is None


def test_day_month_order_is_inferred_from_the_column() -> None:
    """11/12/2026 is ambiguous by itself."""
    november, december = ((date(2026, *month_day) - date(1970, 1, 1)).days for month_day in ((11, 12), (12, 11)))
    columns = [parse_dates(["11/12/2026", other]) for other in ("24/12/2026", "12/24/2026", "10/12/2026")]
    assert [(dates.days[0], dates.order, dates.is_order_certain) for dates in columns if dates] == [
        (december, "day/month", True),
        (november, "month/day", True),
        (november, "month/day", False),
    ]
    dotted = parse_dates(["11.12.2026"])
    assert dotted
    assert dotted.is_order_certain
    assert dotted.days[0] == december


@pytest.mark.parametrize("date_format", ["%d/%m/%Y %H:%M", "%m/%d/%Y %I:%M %p", "%Y-%m-%dT%H:%M"])
def test_new_rows_use_the_training_date_order(date_format: str) -> None:
    """A single new date may be ambiguous, so the feature names record the order of day and month."""
    dates = parse_dates([timestamp.strftime(date_format) for timestamp in TIMESTAMPS])
    assert dates is not None
    features = date_features("sold", dates)
    names = [name for name, _ in features]
    assert [name.partition("(")[0] for name in names] == ["days", "month", "weekday", "hour"]
    assert {source_title(name, names) for name in names} == {"sold"}
    for number in (0, 9, 22):
        timestamp = TIMESTAMPS[number]
        encoded = compute_named_features(names, {"Sold": [timestamp.strftime(date_format), ""]}, "new.csv")
        assert encoded[0].tolist() == [values[number] for _, values in features]
        assert encoded[0, 1:].tolist() == [timestamp.month, timestamp.isoweekday(), timestamp.hour + 0.5]
        assert np.isnan(encoded[1]).all()
    with pytest.raises(DataError, match="'sold' holds no dates"):
        compute_named_features(names, {"sold": ["red"]}, "new.csv")
    report = describe_columns([(name, float(np.min(values)), float(np.max(values))) for name, values in features])
    assert "most from 2026-01-03 to 2027-10-" in report["sold"]
    assert report["sold"].endswith("their hour")


def test_date_columns_yield_features_and_warnings(tmp_path: Path) -> None:
    """Covers missing dates, mixed formats, and a column whose title looks like a derived date feature."""
    rows = ["sold,closed,month(sold),when,label"]
    for number, timestamp in enumerate(TIMESTAMPS):
        sold = timestamp.date().isoformat() if number % 2 else timestamp.strftime("%d.%m.%Y")
        closed = "" if number % 5 == 0 else f"0{1 + number % 9}/0{1 + number % 8}/2025"
        rows.append(f"{sold},{closed},{number % 7},{timestamp:%H:%M},{'ab'[number % 2]}")
    (tmp_path / "t.csv").write_text("\n".join(rows))
    source = open_source(tmp_path / "t.csv")
    names = [name for name, _, _ in source.columns]
    assert names[:3] == [
        "days(sold as day/month - 1970-01-01)",
        "month(sold as day/month)",
        "weekday(sold as day/month)",
    ]
    assert "days(closed as month/day - 1970-01-01) is missing" in names
    assert names[-2:] == ["month (sold)", "hour(when)"]
    report = "\n".join(source.diagnostics.lines())
    assert "whose dates may be day/month or month/day, read as month/day (if" in report
    assert "that mix dates written in several ways: 1 (sold: year first, day/month)" in report
    assert describe_columns(source.columns)["when"] == "times of the day, most from 7:30 to 15:30"
    encoded, _ = new_rows([row.split(",") for row in rows], source.columns, "new.csv")
    assert (encoded[7] == source.reader.pixels(7, (1, len(names), 1), "pad")).all()


@pytest.mark.parametrize(
    ("years", "is_reported"),
    [(("55", "85"), True), (("55", "1985"), True), (("2055", "1985"), False), (("05", "85"), False)],
)
def test_two_digit_year_in_the_future_is_reported(tmp_path: Path, years: tuple[str, str], is_reported: bool) -> None:
    """A birth date of 15/03/55 is read as 2055, which makes the oldest patients look like the youngest."""
    rows = [f"15/03/{years[0]},ill", f"15/03/{years[1]},well"] * 10
    (tmp_path / "t.csv").write_text("\n".join(["born,label", *rows]))
    report = "\n".join(open_source(tmp_path / "t.csv").diagnostics.lines())
    assert ("cells of born whose two-digit year" in report) == is_reported
    assert ("10 (15/03/55), 50 % of the rows" in report) == is_reported
