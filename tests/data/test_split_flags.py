"""Tests columns such as is_valid, which mark the held-out rows with true and false."""

from pathlib import Path

import pytest
from PIL import Image

from gossip.data.sources.opening import open_source
from gossip.data.sources.source import Source
from tests.data.csv_tables import (
    open_with_schema,
    working_folder,  # noqa: F401
    write_columns,
)

ROWS = 40
SIZES = [row * 7 % 11 + row / 100 for row in range(ROWS)]
MARKED = [row % 5 == 0 for row in range(ROWS)]


def held_out(source: Source) -> list[bool]:
    return [bool(item.is_held_out) for item in source.items]


@pytest.mark.parametrize(
    ("title", "kept", "marked"),
    [("is_valid", "False", "True"), ("isTest", 0, 1), ("is_train", "TRUE", "FALSE"), ("valid", "no", "yes")],
)
def test_marked_rows_are_held_out_also_with_the_stored_schema(title: str, kept: object, marked: object) -> None:
    path = write_columns(size=SIZES, **{title: [marked if flag else kept for flag in MARKED]})
    source = open_source(path)
    assert held_out(source) == MARKED and source.schema and source.schema.column_with("split") == title
    assert held_out(open_with_schema(path, source.schema.to_toml())) == MARKED


def test_a_column_that_says_most_rows_are_valid_stays_a_feature() -> None:
    source = open_source(write_columns(size=SIZES, is_valid=[not flag for flag in MARKED]))
    assert not any(held_out(source)) and source.fields["is_valid"].role == "feature"


@pytest.mark.parametrize(("others", "label"), [(["size"], "is_valid"), (["size", "kind"], "kind")])
def test_the_column_is_the_label_only_if_no_other_can_be(others: list[str], label: str) -> None:
    rows = [[*(SIZES[row], row % 3)[: len(others)], int(MARKED[row])] for row in range(ROWS)]
    Path("t.csv").write_text("\n".join(",".join(map(str, row)) for row in [[*others, "is_valid"], *rows]))
    schema = open_source(Path("t.csv")).schema
    assert schema and schema.column_with("label") == label


def test_a_schema_that_has_the_column_as_a_feature_keeps_it() -> None:
    path = write_columns(is_valid=list(map(int, MARKED)))
    schema = 'classes = ["ill", "well"]\n[columns]\nis_valid = { type = "number" }\nlabel = { role = "label" }\n'
    assert not any(held_out(open_with_schema(path, schema)))


def test_marked_pictures_are_held_out() -> None:
    Path("photos").mkdir()
    names = [f"{row:02}.png" for row in range(10)]
    for row, name in enumerate(names):
        Image.new("L", (8, 8), 20 * row).save(f"photos/{name}")
    lines = (f"{name},{('pear', 'plum')[row % 2]},{MARKED[row]}\n" for row, name in enumerate(names))
    Path("photos/list.csv").write_text("path,fruit,is_valid\n" + "".join(lines))
    assert [item.name for item in open_source(Path("photos")).items if item.is_held_out] == ["00.png", "05.png"]
