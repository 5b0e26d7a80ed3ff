"""Tests that a DataFrame is read exactly like its CSV export."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.data.sources.from_frame import extract_columns, from_frame
from gossip.data.sources.new_rows import encode_new_columns
from gossip.data.sources.opening import open_source
from gossip.errors import DataError

pandas = pytest.importorskip("pandas", reason="pandas is not installed")


def frame(rows: int = 60) -> Any:
    """Return a DataFrame with categories, dates and several kinds of missing values."""
    count = np.arange(rows)
    return pandas.DataFrame(
        {
            "size": np.where(count % 5 == 0, np.nan, count % 7 + 0.5),
            "rooms": pandas.array([None if n % 4 == 0 else n % 3 for n in range(rows)], "Int64"),
            "ward": ["north", "south", None, "south"] * (rows // 4),
            "sold": pandas.Series(pandas.date_range("2025-01-01", periods=rows, freq="3D")).where(count % 3 > 0),
            "is new": count % 2 == 0,
            "kind": np.array(["oak", "elm"])[count // 7 % 2],
        }
    )


def test_from_frame_matches_csv_export(tmp_path: Path) -> None:
    """The labels may be a column of the frame or a separate argument."""
    table = frame()
    table.to_csv(tmp_path / "t.csv", index=False)
    expected = open_source(tmp_path / "t.csv", "kind")
    with_label_column, fingerprint = from_frame(table.rename(columns={"kind": "label"}))
    with_separate_labels, other_fingerprint = from_frame(table.drop(columns="kind"), table["kind"])
    assert fingerprint != other_fingerprint == from_frame(table.drop(columns="kind"), table["kind"])[1]
    assert with_label_column.columns == with_separate_labels.columns == expected.columns
    assert with_separate_labels.label == "kind"
    assert [item.label for item in with_separate_labels.items] == [item.label for item in expected.items]
    shape = expected.reader.shape(0)
    encoded, _ = encode_new_columns(*extract_columns(table.drop(columns="kind")), expected.columns, "rows", "float32")
    for row in range(len(table)):
        pixels = expected.reader.pixels(row, shape, "pad")
        assert (with_label_column.reader.pixels(row, shape, "pad") == pixels).all()
        assert (encoded[row] == pixels).all()


def test_labels_of_another_length_are_refused() -> None:
    with pytest.raises(DataError, match="60 rows and 2 labels"):
        from_frame(frame(), ["a", "b"])
