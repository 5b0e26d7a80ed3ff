"""Tests that a table in time order is judged on its latest rows, and that other tables are left alone."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.spec.members_data import Own, begin_with, in_form
from gossip.data.sources.arrays import from_arrays
from gossip.data.sources.opening import open_source
from gossip.data.sources.preparing import DEFAULTS, plan
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.source import Source
from tests.data.csv_tables import open_with_schema, working_folder, write_columns  # noqa: F401

ROWS = 600
LATEST = set(range(480, ROWS))
TIMES = [datetime(2025, 3, 1, tzinfo=UTC) + timedelta(hours=7 * row) for row in range(ROWS)]
DAYS = [f"{time:%Y-%m-%d}" for time in TIMES]
Columns = dict[str, Any]


def independent(seed: int = 0) -> Columns:
    """Return unrelated rows, whose columns and class all follow one hidden size."""
    rng = np.random.default_rng(seed)
    size = rng.normal(size=ROWS)
    noises = {"a": 0.0, "b": 0.02, "c": 0.1, "d": 0.2, "e": 0.5}
    columns: Columns = {title: (size + noise * rng.normal(size=ROWS)).round(3) for title, noise in noises.items()}
    return columns | {"label": np.where(size + 0.3 * rng.normal(size=ROWS) > 0, "ill", "well")}


def drifting(seed: int = 0) -> Columns:
    """Return readings that wander, with a class that changes every 20 rows."""
    walks = np.random.default_rng(seed).normal(size=(4, ROWS)).cumsum(axis=1).round(2)
    return dict(zip("abcd", walks, strict=True)) | {"label": np.array(["ill", "well"])[np.arange(ROWS) // 20 % 2]}


def table(columns: Columns, order: Sequence[int] | np.ndarray = range(ROWS)) -> Path:
    return write_columns(**{title: [cells[row] for row in order] for title, cells in columns.items()})


def held_out(source: Source, classes: Sequence[str] = ()) -> set[int]:
    return {index for part, indices in plan(source, DEFAULTS, classes).batches if part == "test" for index in indices}


def said(source: Source) -> str:
    return "\n".join(source.diagnostics.lines())


@pytest.mark.parametrize(
    ("title", "write"),
    [
        ("when", datetime.isoformat),
        ("when", "{:%d.%m.%Y %H:%M}".format),
        ("when", "{:%m/%d/%y %I:%M %p}".format),
        ("when", "{:%d %b %Y %H:%M}".format),
        ("when", "{:%Y%m%d%H%M%S}".format),
        ("when", datetime.timestamp),
        ("when", lambda time: int(time.timestamp() * 1000)),
        ("time", "{:%Y%m%dT%H%M}".format),
        ("Time (s)", lambda time: (time - TIMES[0]).total_seconds()),
        ("clock", lambda time: f"{TIMES[0] + (time - TIMES[0]) / 420:%H:%M}"),
    ],
)
def test_latest_rows_are_held_out_in_either_direction(title: str, write: Callable[[datetime], object]) -> None:
    columns = independent() | {title: list(map(write, TIMES))}
    source = open_source(table(columns))
    assert held_out(source) == LATEST and f"in time order by {title}, so the latest are held out" in said(source)
    assert held_out(open_source(table(columns, range(ROWS)[::-1]))) == set(range(120))


def test_rows_of_one_day_stay_together_also_if_a_schema_ignores_the_day() -> None:
    path = table(independent() | {"day": DAYS})
    source = open_source(path)
    chosen = held_out(source)
    assert min(DAYS[row] for row in chosen) > max(DAYS[row] for row in set(range(ROWS)) - chosen)
    assert source.schema is not None
    schema = "\n".join(line for line in source.schema.to_toml().splitlines() if not line.startswith("day"))
    assert held_out(open_with_schema(path, schema)) == chosen


@pytest.mark.parametrize("key", ["site", "label"])
def test_each_series_gives_its_latest_rows(key: str) -> None:
    columns: Columns = independent() | {"when": TIMES, "site": np.resize(["north", "south", "west"], ROWS)}
    order = np.argsort(columns[key], kind="stable")
    assert {order[index] for index in held_out(open_source(table(columns, order)))} == LATEST


def test_drift_is_found_without_times_and_in_shuffled_rows_with_times() -> None:
    columns = drifting()
    assert held_out(open_source(table(columns))) == LATEST
    features = np.stack([columns[title] for title in "abcd"], axis=1)
    assert held_out(from_arrays([(features, columns["label"], None)], "rows")) == LATEST
    order = np.random.default_rng(0).permutation(ROWS)
    assert {order[index] for index in held_out(open_source(table(columns | {"when": TIMES}, order)))} == LATEST


def test_classes_that_were_recorded_in_turn_are_all_trained_on_and_tested() -> None:
    source = open_source(table(drifting() | {"label": np.repeat(["walk", "run", "sit", "lie", "stand", "jump"], 100)}))
    assert held_out(source) == {row for row in range(ROWS) if row % 100 >= 80}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("key", ["", "label", "a", "e", "id", "birth_date", "reaction_time", "site"])
def test_independent_rows_have_no_time_order_however_they_are_sorted(key: str, seed: int) -> None:
    rng = np.random.default_rng(seed + 10)
    columns = independent(seed)
    columns |= {
        "id": 1_700_000_000 + rng.permutation(ROWS),
        "birth_date": np.datetime64("1970-01-01") - (3_000 * columns["a"]).astype(int),
        "visit": rng.permutation(DAYS),
        "year": rng.integers(2015, 2025, ROWS),
        "reaction_time": columns["c"] + 5,
        "site": rng.choice(["north", "south", "west"], ROWS),
    }
    order = np.argsort(columns[key], kind="stable") if key else range(ROWS)
    assert open_source(table(columns, order)).time_order is None


def test_split_column_decides_and_groups_stay_whole() -> None:
    columns = drifting() | {"when": TIMES}
    source = open_source(table(columns | {"split": ["test"] * 100 + ["train"] * 500}))
    assert held_out(source) == set(range(100)) and "time" not in said(source)
    source = open_source(table(columns | {"machine_id": np.arange(ROWS) % 10}))
    assert len({row % 10 for row in held_out(source)}) < 4 and "but whole groups are held out" in said(source)


def test_member_holds_out_its_latest_rows_of_the_swarms_classes() -> None:
    columns = drifting() | {"when": TIMES}
    recipe = begin_with(Own(data=table(columns))).recipe
    columns["label"] = ["flu"] * 100 + [*columns["label"][100:]]
    prepared = in_form(Own(data=table(columns), answers={"flu": ""}), recipe)
    assert any("latest are held out" in line and "100 (t.csv row 501," in line for line in prepared.warning_lines)


def test_private_rows_only_get_a_warning() -> None:
    """One row could decide whether an order is found, and so move all others between the splits."""
    columns = drifting()
    from_file = open_source(table(columns), options=ReadOptions(is_private=True))
    features = np.stack([columns[title] for title in "abcd"], axis=1)
    from_array, _ = Own(data=(features, columns["label"]), budget=Budget(8.0, 1e-6, None)).open("", ())
    for source in (from_file, from_array):
        assert source.time_order is None and "--epsilon holds out rows from all times" in said(source)
