"""Reads Excel and LibreOffice spreadsheets (.xlsx, .xls, .ods) with the package python-calamine."""

import datetime
import io
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.typed_values import cell_text
from gossip.data.zips import ARCHIVE_READ_ERRORS
from gossip.errors import DataError
from gossip.platforms.shell import install_extra
from gossip.util.units import format_bytes

SUFFIXES = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
# The maximum uncompressed size in bytes, enough for a million rows of ten numbers.
UNCOMPRESSED_BYTES_MAX = 1 << 29
SPREADSHEET_MAGIC = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # zip-based formats and legacy .xls
HEADER_SEARCH_ROWS = 20  # rows searched for the header, which may follow a title
# Every cell in a sheet's bounding box becomes a Python object, so one stray distant cell could exhaust the memory. A
# sheet is rejected if it exceeds both limits. Real tables pass, because a filled cell takes several bytes on disk.
CELL_COUNT_ALWAYS_ALLOWED = 2_000_000
CELLS_PER_BYTE_MAX = 10
UNREAD_SHEETS_HEADING = "sheets of {} that are not read"


def read_spreadsheet(
    data: bytes,
    name: str,
    diagnostics: DataDiagnostics,
    column: str = "",
    sheet_name: str = "",
    is_header: Callable[[Sequence[str]], bool] | None = None,
) -> tuple[str, Iterator[Sequence[str]]]:
    """Read one sheet, by default the largest visible one. Hidden sheets are used only if all others are empty.

    Args:
        data: The file's content.
        name: Its name in messages.
        diagnostics: Receives the sheets that are not read.
        column: A column title. Sheets that have it are preferred.
        sheet_name: The sheet to read, or "" to choose one.
        is_header: If it is given, the sheet is chosen by its header alone, so that no private row can choose it.

    Returns:
        The sheet's name and its rows as text.

    Raises:
        DataError: If the file is unreadable, empty or too large, several sheets have the header, or python-calamine is
            not installed.
    """
    try:
        from python_calamine import CalamineError, CalamineWorkbook, SheetVisibleEnum
    except ModuleNotFoundError as error:
        raise DataError(
            f"{name}: spreadsheets need python-calamine: {install_extra('excel')}; or save it as CSV"
        ) from error
    size = _unpacked_bytes(data)
    if size > UNCOMPRESSED_BYTES_MAX:
        raise DataError(f"{name}: more than {format_bytes(UNCOMPRESSED_BYTES_MAX)} of cells; save it as CSV")
    try:
        book = CalamineWorkbook.from_filelike(io.BytesIO(data))
        hidden = [sheet.name for sheet in book.sheets_metadata if sheet.visible != SheetVisibleEnum.Visible]
        visible = [sheet for sheet in book.sheet_names if sheet not in hidden]
        if sheet_name and sheet_name not in book.sheet_names:
            raise DataError(
                f"{name}: the schema names the sheet {sheet_name!r}; the file has {', '.join(book.sheet_names)}"
            )
        if sheet_name:
            visible = [sheet_name]
            hidden = []
        rows_by_sheet = _read_sheets(book, visible, size) or _read_sheets(book, hidden, size)
    except (CalamineError, ValueError, OSError) as error:
        raise DataError(f"{name}: cannot be read as a spreadsheet ({error}); save it as CSV") from error
    if not rows_by_sheet:
        raise DataError(f"{name}: an empty spreadsheet; expected a table, or save it as CSV")
    if is_header and len(rows_by_sheet) > 1:
        chosen_sheet = _only_sheet_with_header(rows_by_sheet, is_header, name)
        reason = "has the schema's columns"
    else:
        chosen_sheet = max(
            rows_by_sheet, key=lambda sheet: (_has_column(rows_by_sheet[sheet], column), len(rows_by_sheet[sheet]))
        )
        is_largest = len(rows_by_sheet[chosen_sheet]) == max(map(len, rows_by_sheet.values()))
        reason = "is the largest" if is_largest else f"has the column {column!r}"
    others = [sheet for sheet in rows_by_sheet if sheet != chosen_sheet]
    diagnostics.add(f"{UNREAD_SHEETS_HEADING.format(name)}, because {chosen_sheet!r} {reason}", *others)
    diagnostics.add(
        f"hidden {UNREAD_SHEETS_HEADING.format(name)}", *(sheet for sheet in hidden if sheet not in rows_by_sheet)
    )
    return chosen_sheet, ([_format_cell(cell) for cell in row] for row in rows_by_sheet[chosen_sheet])


def _only_sheet_with_header(
    rows_by_sheet: Mapping[str, list[list[object]]], is_header: Callable[[Sequence[str]], bool], name: str
) -> str:
    sheets = [
        sheet
        for sheet, rows in rows_by_sheet.items()
        if any(is_header([_format_cell(cell).strip() for cell in row]) for row in rows[:HEADER_SEARCH_ROWS])
    ]
    if len(sheets) != 1:
        raise DataError(
            f"{name}: has the sheets {', '.join(sheets or rows_by_sheet)}, and with --epsilon their sizes must not "
            f'choose one; add sheet = "{next(iter(sheets or rows_by_sheet))}" or another to the schema\'s [dialect]'
        )
    return sheets[0]


def sheet_choice_hint(name: str, diagnostics: DataDiagnostics) -> str:
    """Return a suffix for error messages that says which sheet was read, or "" if there was only one."""
    warning = next((line for line in diagnostics.lines() if line.startswith(UNREAD_SHEETS_HEADING.format(name))), "")
    return warning and f"; {warning}; --label COLUMN chooses the sheet that has this column"


def _read_sheets(book: Any, sheets: Sequence[str], size: int) -> dict[str, list[list[object]]]:
    """Return each sheet's non-empty rows. `size` is the uncompressed file size. Raises ValueError or CalamineError."""
    rows_by_sheet = {}
    for title in sheets:
        sheet = book.get_sheet_by_name(title, load_merged_cells=False)
        if sheet.height * sheet.width > max(CELL_COUNT_ALWAYS_ALLOWED, CELLS_PER_BYTE_MAX * size):
            raise ValueError(f"a cell of sheet {title!r} lies far outside the table: delete it")
        if rows := [row for row in sheet.to_python() if row.count("") < len(row)]:
            rows_by_sheet[title] = rows
    return rows_by_sheet


def _has_column(rows: Sequence[Sequence[object]], column: str) -> bool:
    title = column.strip().casefold()
    return bool(title) and any(
        _format_cell(cell).strip().casefold() == title for row in rows[:HEADER_SEARCH_ROWS] for cell in row
    )


def _unpacked_bytes(data: bytes) -> int:
    try:
        return sum(member.file_size for member in zipfile.ZipFile(io.BytesIO(data)).infolist())
    except ARCHIVE_READ_ERRORS:  # an uncompressed .xls file, or a damaged file that python-calamine will report
        return len(data)


def _format_cell(cell: object) -> str:
    """Format a cell as in a CSV export: 3 for 3.0, and dates as 2024-05-01."""
    if isinstance(cell, float) and cell.is_integer() and abs(cell) < 1e15:
        return str(int(cell))
    if isinstance(cell, datetime.datetime) and cell.time() == datetime.time():
        return cell.date().isoformat()
    if isinstance(cell, datetime.timedelta):
        return cell_text(cell)
    return cell.isoformat() if isinstance(cell, datetime.date | datetime.time) else str(cell)
