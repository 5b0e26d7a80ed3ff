"""Tests the reading of Excel workbooks."""

import sys
from pathlib import Path

import pytest
from xlsx_file import xlsx

from gossip.data.sources.opening import open_source
from gossip.errors import DataError

pytest.importorskip("python_calamine")


def test_the_largest_sheet_is_read(tmp_path: Path) -> None:
    """Excel stores integers as floats, but a class must be called "3" and not "3.0"."""
    rows = [("length", "ward", "class"), *((n / 4, "ns"[n % 2], float(n % 3)) for n in range(40))]
    (tmp_path / "t.xlsx").write_bytes(xlsx({"Notes": [("made on Monday",)], "Data": rows}))
    source = open_source(tmp_path / "t.xlsx")
    assert source.classes == ("0", "1", "2")
    assert len(source.items) == 40
    assert [name for name, _, _ in source.columns] == ["length", "ward = n", "ward = s"]
    assert source.diagnostics.lines() == [
        "sheets of t.xlsx that are not read, because 'Data' is the largest: 1 (Notes)"
    ]


def test_unreadable_spreadsheet_error_suggests_csv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "t.xlsx").write_bytes(xlsx({"Data": []}))
    with pytest.raises(DataError, match="an empty spreadsheet; expected a table, or save it as CSV"):
        open_source(tmp_path / "t.xlsx")
    (tmp_path / "t.xlsx").write_bytes(b"PK\x03\x04 and no more")
    with pytest.raises(DataError, match=r"cannot be read as a spreadsheet .*; save it as CSV"):
        open_source(tmp_path / "t.xlsx")
    monkeypatch.setitem(sys.modules, "python_calamine", None)
    with pytest.raises(DataError, match=r"pip install .gossip-sgd\[excel\].; or save it as CSV"):
        open_source(tmp_path / "t.xlsx")


TABLE = [("length", "class"), *((n / 4, "ab"[n % 2]) for n in range(40))]
LOOKUP = [("code", "town"), *((n, f"town {n}") for n in range(500))]


@pytest.mark.parametrize("state", ["hidden", "veryHidden"])
def test_visible_sheet_is_preferred_to_larger_hidden_sheet(tmp_path: Path, state: str) -> None:
    """Hidden sheets often hold the options of drop-down lists, and users may not know that they exist."""
    (tmp_path / "t").write_bytes(xlsx({"Lists": LOOKUP, "Data": TABLE}, {"Lists": state}))
    source = open_source(tmp_path / "t")
    assert source.classes == ("a", "b")
    assert source.diagnostics.lines() == ["hidden sheets of t that are not read: 1 (Lists)"]
    (tmp_path / "t").write_bytes(xlsx({"Front": [], "Data": TABLE}, {"Data": state}))
    assert len(open_source(tmp_path / "t").items) == 40


def test_label_option_selects_the_sheet(tmp_path: Path) -> None:
    (tmp_path / "t.xlsx").write_bytes(xlsx({"Lists": LOOKUP, "Data": TABLE}))
    with pytest.raises(DataError, match=r"'Lists' is the largest: 1 \(Data\); --label COLUMN chooses the sheet"):
        open_source(tmp_path / "t.xlsx")
    assert open_source(tmp_path / "t.xlsx", "class").classes == ("a", "b")


@pytest.mark.parametrize(
    ("address", "message"), [("XFD1048576", "save it as CSV"), ("XFD200", "far outside the table")]
)
def test_cell_far_outside_the_table_is_refused(tmp_path: Path, address: str, message: str) -> None:
    """With a cell at XFD1048576, python-calamine before 0.11 aborts the process."""
    (tmp_path / "t.xlsx").write_bytes(xlsx({"Data": TABLE}, last_cell=address))
    with pytest.raises(DataError, match=message):
        open_source(tmp_path / "t.xlsx")
