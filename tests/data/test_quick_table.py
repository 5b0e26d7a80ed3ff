"""Tests that the fast CSV reader matches the general reader, and declines irregular tables."""

from __future__ import annotations

import csv
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.data.sources import opening
from gossip.data.sources.numerals import parse_numeric_column
from gossip.data.sources.opening import open_source
from gossip.data.sources.quick_table import read_columns
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.text_table import read_rows

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("quick table")]  # its kernels take seconds to compile
RNG = np.random.RandomState(1)
ROWS = 60
COLUMNS: dict[str, list[str]] = {
    "plain": [f"{value:.4f}" for value in RNG.normal(size=ROWS)],
    "exact": [repr(value) for value in RNG.normal(size=ROWS).tolist()],
    "wide": [f"{value:e}" for value in np.exp(RNG.normal(0, 200, ROWS))],
    "short": [[".5", "5.", "+3", "-0", "1E3", "007"][n % 6] for n in range(ROWS)],
    "long": [f"{n}.{'123456789' * 4}" for n in range(ROWS)],
    "gaps": [["1.5", "", "NA", "nan", "N/A", "?"][n % 6] for n in range(ROWS)],
    "a word": ["about 3", *map(str, range(ROWS - 1))],
    "größe": [["S", "groß, sehr", 'an "L"', "", "two\nlines"][n % 5] for n in range(ROWS)],
    "nothing": [""] * ROWS,
    "date": [f"2024-05-{1 + n % 28:02}" for n in range(ROWS)],
    "odd": [["1-2", "1e", "e5", "-", "1.2.3", "."][n % 6] for n in range(ROWS)],
}


def assert_readers_agree(data: bytes) -> None:
    """Assert that the fast and the general reader return the same header and cells."""
    names, *rows = read_rows(data, "t.csv", DataDiagnostics())
    table = read_columns(data)
    assert table is not None
    assert table[0] == names
    for name, cells, expected in zip(names, table[1], zip(*rows, strict=True), strict=True):
        if isinstance(cells, np.ndarray):
            np.testing.assert_allclose(cells, parse_numeric_column(expected), rtol=1e-15, err_msg=name)
        else:
            assert cells == [*expected], name


@pytest.mark.parametrize("form", [{}, {"delimiter": ";"}, {"delimiter": "\t"}, {"quoting": csv.QUOTE_ALL}])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_read_columns_matches_general_reader(form: dict[str, Any], end: str) -> None:
    text = io.StringIO(newline="")
    table = csv.writer(text, lineterminator=end, **form)
    table.writerow(COLUMNS)
    table.writerows(zip(*COLUMNS.values(), strict=True))
    assert_readers_agree(text.getvalue().encode())
    assert_readers_agree(b"\xef\xbb\xbf" + text.getvalue().rstrip(end).encode())


def test_a_large_file_is_read_like_a_small_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [",".join(("size", *COLUMNS)).replace("odd", "label")]
    for number, cells in enumerate(zip(*COLUMNS.values(), strict=True)):
        rows.append(",".join(f'"{cell}"' for cell in (str(number % 7), *cells[:-1], "ab"[number % 2])))
    path = tmp_path / "t.csv"
    path.write_text("\n".join(rows).replace('an "L"', "L"), encoding="utf-8")
    small = open_source(path)
    monkeypatch.setattr(opening, "FAST_READER_BYTES_MIN", 0)
    large = open_source(path)
    assert large.items == small.items
    assert large.label == small.label
    assert large.diagnostics.lines() == small.diagnostics.lines()
    assert [name for name, _, _ in large.columns] == [name for name, _, _ in small.columns]
    ranges = ([column[1:] for column in source.columns] for source in (large, small))
    np.testing.assert_allclose(*ranges, rtol=1e-14)
    shape = small.reader.shape(0)
    for number in range(ROWS):
        assert (large.reader.pixels(number, shape, "pad") == small.reader.pixels(number, shape, "pad")).all()


def test_read_columns_handles_decimal_commas() -> None:
    """The comma in 1,234 may separate thousands, so the rest of the column decides."""
    rows = [f"{n},{n};1,{200 + n};{n % 7};1,{n + 100}{n % 2 or ''};{'ab'[n % 2]}" for n in range(60)]
    assert_readers_agree("\n".join(["a;b;c;d;label", *rows]).encode())


def test_read_columns_drops_blank_lines_and_trailing_empty_columns() -> None:
    assert_readers_agree(b"a,b,label,,\n1,2,x,,\n\n,,,,\n3,4,y,,\n\n")


def test_read_columns_handles_a_missing_header() -> None:
    table = read_columns(b"1,2\n3,4\n")
    assert table is not None
    assert table[0] == ["", ""]
    assert [np.asarray(column).tolist() for column in table[1]] == [[1, 3], [2, 4]]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a\n1\n2\n",
        "a,b\n1,2,3\n4\n",  # the total number of cells is right, but the rows differ in length
        "a,b,c\n1,2\n3,4\n",
        "title,\na,b\n1,2\n",
        "title\na,b\n1,2\n",
        'a,b\n"1,2\n3,4\n',  # an unclosed quote
        '[{"a": 1, "b": 2}]',
        "a  b\n1  2\n",
    ],
)
def test_read_columns_returns_none_for_irregular_tables(text: str) -> None:
    assert read_columns(text.encode()) is None
