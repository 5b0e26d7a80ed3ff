"""Tests that each column type of Parquet, JSON, spreadsheets and DataFrames becomes features, or is named correctly."""

import json
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from gossip.data.sources.from_frame import extract_columns, from_frame
from gossip.data.sources.new_rows import encode_new_columns, new_rows
from gossip.data.sources.numerals import parse_numbers
from gossip.data.sources.opening import open_source
from gossip.data.sources.source import DataDiagnostics, Source
from gossip.data.sources.spreadsheets import _format_cell
from gossip.data.sources.table_files import read_table_rows
from tests.data.csv_tables import encoded_rows, open_with_schema, working_folder  # noqa: F401

ROWS = range(24)
DATE_FEATURES = ["days({} - 1970-01-01)", "month({})", "weekday({})"]
# Each column's values, and its features or the reason why it has none.
COLUMNS: dict[str, tuple[Any, list[str] | str]] = {
    "decimal": ([Decimal(n) / 8 for n in ROWS], ["{}"]),
    "half": (pa.array(np.arange(24, dtype=np.float16) / 2), ["{}"]),
    "flag": ([n % 3 == 0 for n in ROWS], ["{} = False", "{} = True"]),
    "day": ([date(2026, 1, 1) + timedelta(days=3 * n) for n in ROWS], DATE_FEATURES),
    "at": ([datetime(2026, 1, 1) + timedelta(hours=77 * n) for n in ROWS], [*DATE_FEATURES, "hour({})"]),
    "clock": ([time(n, 30) for n in ROWS], ["hour({})"]),
    "stay": ([timedelta(hours=5 * n) for n in ROWS], ["{}"]),
    "wait": (pa.array([n * 10**10 for n in ROWS], pa.duration("ns")), ["{}"]),
    "coded": (pa.array(["xy"[n % 2] for n in ROWS]).dictionary_encode(), ["{} = x", "{} = y"]),
    "prices": ([[Decimal(n) / 2, Decimal(-n)] for n in ROWS], ["{} 1", "{} 2"]),
    "matrix": ([[[n, 1 - n], [2 * n, n / 2]] for n in ROWS], ["{} 1", "{} 2", "{} 3", "{} 4"]),
    "home": (
        [{"floor": n, "at": {"xy": [n / 2, -n]}, "town": "xy"[n % 2]} for n in ROWS],
        ["{}.at.xy 1", "{}.at.xy 2", "{}.floor", "{}.town = x", "{}.town = y"],
    ),
    "visit": (
        pa.array([{"took": n * 10**10} for n in ROWS], pa.struct([("took", pa.duration("ns"))])),
        ["{}.took"],
    ),
    "lab": (pa.array([[("crp", n / 2)] for n in ROWS], pa.map_(pa.string(), pa.float64())), ["{}.crp"]),
    "word": ([b"xy"[n % 2 :] for n in ROWS], ["{} = xy", "{} = y"]),
    "digest": ([bytes([0, 255, n]) for n in ROWS], "binary data"),
    "tags": ([["a", f"b {n} c"] for n in ROWS], "lists other than numbers"),
    "readings": ([list(range(2 + n)) for n in ROWS], "lists other than numbers"),
    "events": ([[{"a": n, "b": 1}] * 2 for n in ROWS], "lists other than numbers"),
    "votes": (pa.array([[(f"k{n}", n)] for n in ROWS], pa.map_(pa.string(), pa.int8())), "objects without common"),
    "nothing": ([None for _ in ROWS], "are empty"),
}
TABLE = pa.table({title: values for title, (values, _) in COLUMNS.items()} | {"label": ["ill", "well"] * 12})


def assert_used_or_named(source: Source, titles: list[str]) -> None:
    expected = {title: COLUMNS[title][1] for title in titles if title != "label"}
    features = [name.format(title) for title, names in expected.items() if isinstance(names, list) for name in names]
    assert [name for name, _, _ in source.columns] == features
    for title, reason in expected.items():
        if isinstance(reason, str):
            assert any(reason in line and title in line for line in source.diagnostics.lines()), title


def test_parquet_types_are_read_alike_for_training_for_prediction_and_with_their_schema() -> None:
    parquet.write_table(TABLE, "t.parquet")
    source = open_source(Path("t.parquet"))
    assert_used_or_named(source, TABLE.column_names)
    inputs, _ = new_rows(read_table_rows(Path("t.parquet"), DataDiagnostics()), source.columns, "t")
    assert inputs.reshape(24, -1) == pytest.approx(encoded_rows(source))
    with_schema = open_with_schema(Path("t.parquet"), source.schema.to_toml())
    assert encoded_rows(with_schema) == pytest.approx(encoded_rows(source))
    assert with_schema.diagnostics.lines() == ["columns of t.parquet that are empty, left out: 1 (nothing)"]


@pytest.mark.parametrize("kind", ["pandas", "pandas with Arrow types", "Arrow"])
def test_frame_types_are_read_alike_for_training_and_prediction(kind: str) -> None:
    pandas = pytest.importorskip("pandas")
    frame = TABLE if kind == "Arrow" else TABLE.to_pandas(types_mapper=pandas.ArrowDtype if "Arrow" in kind else None)
    source, _ = from_frame(frame)
    assert_used_or_named(source, TABLE.column_names)
    inputs, _ = encode_new_columns(*extract_columns(frame), source.columns, "t", "float32")
    assert inputs.reshape(24, -1) == pytest.approx(encoded_rows(source))


def test_json_types_are_used_or_named() -> None:
    titles = ["matrix", "home", "tags", "readings", "events", "nothing", "label"]
    Path("t.json").write_text(json.dumps(TABLE.select(titles).to_pylist()))
    source = open_source(Path("t.json"))
    assert_used_or_named(source, titles)
    assert encoded_rows(open_with_schema(Path("t.json"), source.schema.to_toml())) == pytest.approx(
        encoded_rows(source)
    )


def test_durations_are_seconds_unless_the_column_has_a_unit() -> None:
    cells = [_format_cell(timedelta(hours=2)), "1 day, 2:00:00", "-1 days +23:00:00", "P0DT0H30M0S", "P1D"]
    assert parse_numbers(cells, unit="h")[:4].tolist() == pytest.approx([2, 26, -1, 0.5])
    assert parse_numbers(cells)[0] == 7200
    assert np.isnan(parse_numbers(cells)[4]), "that may be a code"


def test_date_that_python_cannot_represent_is_missing() -> None:
    days = pa.array([20_000, 20_001, 9_000_000], pa.date32())
    parquet.write_table(pa.table({"day": days}), "t.parquet")
    assert read_table_rows(Path("t.parquet"), DataDiagnostics())[1:] == [["2024-10-04"], ["2024-10-05"], [""]]
