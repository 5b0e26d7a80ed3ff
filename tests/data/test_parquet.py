"""Tests the reading of Parquet files written by Hugging Face, pandas and Hive."""

import io
import json
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image
from pyarrow import parquet

from gossip.data.sources.opening import open_source
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.table_files import read_table_rows
from gossip.errors import DataError

IMAGE = pa.struct([("bytes", pa.binary()), ("path", pa.string())])
ROWS = 6
LABELS = [number % 2 for number in range(ROWS)]
LABEL_NAMES = ["cat" if label else "dog" for label in LABELS]


def picture(number: int) -> bytes:
    stream = io.BytesIO()
    Image.new("RGB", (8, 8), (number, 200, 9)).save(stream, "PNG")
    return stream.getvalue()


CONTENTS = [picture(number) for number in range(ROWS)]
IMAGE_STRUCTS = pa.array([{"bytes": content, "path": "a.png"} for content in CONTENTS], IMAGE)


def write(path: Path, names: Sequence[str] = (), label_column: str = "label", **columns: Any) -> Path:
    """Write a Parquet file, with `names` as the Hugging Face class names of the column `label_column`."""
    table = pa.table(columns)
    if names:
        features = {"image": {"_type": "Image"}, label_column: {"names": names, "_type": "ClassLabel"}}
        table = table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
    path.parent.mkdir(parents=True, exist_ok=True)
    parquet.write_table(table, path, row_group_size=4)
    return path


def assert_pictures_read(path: Path, label: str = "") -> None:
    """Assert that every picture is read once, with the right label."""
    source = open_source(path, label)
    actual = [
        (int(source.reader.pixels(number, (8, 8, 3), "pad")[0, 0, 0]), item.label)
        for number, item in enumerate(source.items)
    ]
    assert actual == list(enumerate(LABEL_NAMES))


def test_splits_and_class_names_are_read_from_hugging_face_files(tmp_path: Path) -> None:
    """Labels are integers whose names are in the file metadata. Withheld labels are -1."""
    for name in ("data/train-00000-of-00002", "data/train-00001-of-00002", "default/validation/0000"):
        write(tmp_path / f"{name}.parquet", ["dog", "cat"], image=IMAGE_STRUCTS, label=LABELS)
    write(tmp_path / "data/test-00000-of-00001.parquet", ["dog", "cat"], image=IMAGE_STRUCTS, label=[-1] * ROWS)
    source = open_source(tmp_path)
    assert [item.label for item in source.items] == LABEL_NAMES * 3
    assert [item.is_held_out for item in source.items] == [False] * 2 * ROWS + [True] * ROWS
    assert source.diagnostics.counts() == {"rows without a label, left out": ROWS}
    assert source.reader.pixels(2 * ROWS - 1, (8, 8, 3), "pad")[0, 0].tolist() == [ROWS - 1, 200, 9]


@pytest.mark.parametrize(
    "columns",
    [
        {"image": IMAGE_STRUCTS, "label": LABEL_NAMES},
        {"image": pa.array(CONTENTS), "label": [word.encode() for word in LABEL_NAMES]},
        {"hash": pa.array([bytes(8)] * ROWS), "img": pa.array(CONTENTS, pa.large_binary()), "Class": LABEL_NAMES},
        {"image": IMAGE_STRUCTS, "label": pa.array(LABEL_NAMES).dictionary_encode()},
        {"image": IMAGE_STRUCTS, "label": [[word] for word in LABEL_NAMES]},
    ],
    ids=["a struct", "plain bytes", "other names", "a dictionary", "lists"],
)
def test_common_image_and_label_column_types_are_read(tmp_path: Path, columns: dict[str, Any]) -> None:
    assert_pictures_read(write(tmp_path / "a.parquet", **columns))


def test_label_column_is_found_by_metadata_or_option(tmp_path: Path) -> None:
    """The label column need not be called "label"."""
    assert_pictures_read(write(tmp_path / "a.parquet", ["dog", "cat"], "animal", image=IMAGE_STRUCTS, animal=LABELS))
    path = write(tmp_path / "b.parquet", image=IMAGE_STRUCTS, animal=LABEL_NAMES, label=LABELS)
    assert_pictures_read(path, "animal")
    with pytest.raises(DataError, match="no column 'mood'; expected one of image, animal, label"):
        open_source(path, "mood")


def test_rows_without_a_picture_or_a_label_are_counted(tmp_path: Path) -> None:
    pictures = pa.array([None, {"bytes": None, "path": "far.png"}, *IMAGE_STRUCTS.to_pylist()[2:]], IMAGE)
    source = open_source(write(tmp_path / "a.parquet", image=pictures, label=[*LABEL_NAMES[:-1], None]))
    assert [item.name for item in source.items] == [f"a.parquet row {row}" for row in (3, 4, 5)]
    assert list(source.diagnostics.counts().values()) == [2, 1]


def test_numeric_table_is_read_as_features(tmp_path: Path) -> None:
    path = write(tmp_path / "a.parquet", width=[n * 1.5 for n in range(ROWS)], label=LABEL_NAMES)
    source = open_source(path)
    assert [name for name, _, _ in source.columns] == ["width"]
    assert [item.label for item in source.items] == LABEL_NAMES
    assert np.ravel(source.reader.pixels(ROWS - 1, (1, 1, 1), "pad")).tolist() == [pytest.approx(1, abs=0.02)]


def test_embedding_column_expands_to_one_feature_per_dimension(tmp_path: Path) -> None:
    """Dates and missing values in the same table are handled as in a CSV file."""
    columns = {
        "embedding": [[n * 0.5, -n * 1.0, n % 2 + 0.5] for n in range(ROWS)],
        "sold": [datetime(2026, 1 + n, 3) for n in range(ROWS)],
        "size": [None, *range(1, ROWS)],
        "label": LABELS,
    }
    source = open_source(write(tmp_path / "a.parquet", **columns))
    names = [name for name, _, _ in source.columns]
    assert names[:4] == ["embedding 1", "embedding 2", "embedding 3", "days(sold - 1970-01-01)"]
    assert names[-2:] == ["size", "size is missing"]


def test_damaged_single_class_and_unlabelled_files_are_refused(tmp_path: Path) -> None:
    (tmp_path / "torn.parquet").write_bytes(b"PAR1")
    with pytest.raises(DataError, match="cannot be read as Parquet"):
        open_source(tmp_path / "torn.parquet")
    with pytest.raises(DataError, match="found one, cat"):
        open_source(write(tmp_path / "a.parquet", image=IMAGE_STRUCTS, label=["cat"] * ROWS))
    with pytest.raises(DataError, match="without a column of labels"):
        open_source(write(tmp_path / "a.parquet", image=IMAGE_STRUCTS, number=LABELS))


def features(path: Path, label: str = "") -> list[str]:
    return [column[0] for column in open_source(path, label).columns]


@pytest.mark.parametrize("index", [["__index_level_0__"], ["taken"], ["taken", "label"]])
def test_pandas_index_is_not_a_feature(tmp_path: Path, index: list[str]) -> None:
    """In a table that was sorted by class and then shuffled, the index leaks the label."""
    table = pa.table({"a": [0.5, 3, 1, 2, 9, 4], "label": LABEL_NAMES, index[0]: [0, 50, 1, 51, 2, 52]})
    parquet.write_table(table.replace_schema_metadata({"pandas": json.dumps({"index_columns": index})}), tmp_path / "t")
    assert features(tmp_path / "t") == ["a"]
    assert open_source(tmp_path / "t").classes == ("cat", "dog")
    assert f"1 ({index[0]})" in open_source(tmp_path / "t").diagnostics.lines()[0]


@pytest.mark.parametrize("file", ["part-0.parquet", "000000_0"])
def test_partition_columns_are_read(tmp_path: Path, file: str) -> None:
    """Partition values are stored only in folder names."""
    for label in ("CD4%2B", "CD4-", "__HIVE_DEFAULT_PARTITION__"):
        for year in (2020, 2024):
            write(tmp_path / f"cell={label}" / f"year={year}" / file, a=[0.5, 3, 1, 2, 9, 4])
    (tmp_path / "_SUCCESS").touch()
    source = open_source(tmp_path, "cell")
    assert (source.classes, len(source.items), features(tmp_path, "cell")) == (("CD4+", "CD4-"), 24, ["a", "year"])
    assert read_table_rows(tmp_path, DataDiagnostics())[:2] == [["a", "cell", "year"], ["0.5", "CD4+", "2020"]]


def test_label_partition_does_not_set_the_split(tmp_path: Path) -> None:
    """A class named "test" must not be mistaken for the test split."""
    for label in ("test", "exam"):
        write(tmp_path / f"label={label}" / "0.parquet", image=IMAGE_STRUCTS)
    assert {(item.label, item.is_held_out) for item in open_source(tmp_path).items} == {("test", None), ("exam", None)}


def test_nanosecond_times_are_truncated(tmp_path: Path) -> None:
    """Without pandas, pyarrow refuses to convert nanosecond times to Python objects."""
    counts = [1_700_000_000_123_456_789 + day * 86_400 * 10**9 for day in range(ROWS)]
    others = {
        "zoned": pa.array(counts, pa.timestamp("ns", "UTC")),
        "took": pa.array(range(1, ROWS + 1), pa.duration("ns")),
        "clock": pa.array(range(1, ROWS + 1), pa.time64("ns")),
        "visits": pa.array([[count] for count in counts], pa.list_(pa.timestamp("ns"))),
    }
    path = write(tmp_path / "t.parquet", at=pa.array(counts, pa.timestamp("ns")), label=LABEL_NAMES, **others)
    assert read_table_rows(path, DataDiagnostics())[1][0] == "2023-11-14 22:13:20.123456"
    assert {"weekday(at)", "weekday(zoned)"} <= {*features(path)}
