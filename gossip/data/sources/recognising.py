"""Detects tables by their content, since many have names such as adult.data, part-00000 or iris.csv.gz."""

import io
import re
import zipfile
from collections import Counter
from contextlib import suppress
from pathlib import Path

from gossip.data.sources.numerals import is_number
from gossip.data.sources.picture_files import ARCHIVE_SUFFIXES, is_picture
from gossip.data.sources.spreadsheets import SPREADSHEET_MAGIC
from gossip.data.sources.text_table import SUFFIXES, first_rows
from gossip.data.sources.trees import FolderTree, Tree, find_decompressor, read_at_most
from gossip.data.zips import ARCHIVE_READ_ERRORS
from gossip.errors import DataError
from gossip.util.text import decode

PARQUET_MAGIC = b"PAR1"
ARCHIVE_MAGIC = re.compile(rb"PK\x03\x04|.{257}ustar(\0|  \0)", re.DOTALL)
WORKBOOK_ENTRIES = {"xl/workbook.xml", "xl/workbook.bin", "content.xml"}  # every zip-based spreadsheet has one of these
HEAD_BYTES = 1 << 18  # bytes inspected per file; enough for several rows even of pixel data
REGULAR_SHARE_MIN = 0.8  # share of the first lines that must have the same number of cells
FOLDER_TABLE_ROWS_MIN = 10  # rows that a file needs to be detected as a table within a folder
INSPECTED_FILES_MAX = 50  # files inspected per folder
# Suffixes of files that are never tables, even if their lines look regular.
NON_TABLE_SUFFIXES = (".toml", ".names", ".md", ".py", ".svg", ".xml", ".html", ".log", ".npz", *ARCHIVE_SUFFIXES)
CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0e-\x19\x1b-\x1f]")  # marks binary data; 0x1A is DOS's end of file
TOML_LINE = re.compile(r"""^[ \t]*(\[+[\w. -]+\]+[ \t]*(#.*)?$|(?!sep=.$)[\w."-]+[ \t]*=)""", re.MULTILINE)


def is_table(path: Path) -> bool:
    """Return whether a path is a file with a table of any format, by its name or else by its content."""
    if not path.is_file():
        return False
    if path.name.lower().endswith((*SUFFIXES, ".parquet")) or is_parquet(path):
        return True
    if not may_be_table(path.name):
        return False
    with suppress(*ARCHIVE_READ_ERRORS):
        head = _head(path)
        if zipfile.is_zipfile(path):
            with zipfile.ZipFile(path) as archive:
                return not WORKBOOK_ENTRIES.isdisjoint(archive.namelist())
        # SPREADSHEET_MAGIC[1] begins a legacy .xls file.
        return head[:4] == SPREADSHEET_MAGIC[1] or _is_text_table(head, min_rows=1)
    return False


def is_archive(path: Path) -> bool:
    """Return whether a file is named like a zip or tar file, or begins like one."""
    with suppress(*ARCHIVE_READ_ERRORS):
        if ARCHIVE_MAGIC.match(_head(path)):
            return True
    return path.name.lower().endswith(ARCHIVE_SUFFIXES)


def is_parquet(path: Path) -> bool:
    """Return whether a file has Parquet's magic bytes, or has the suffix .parquet and is not a text table."""
    with suppress(*ARCHIVE_READ_ERRORS):
        with path.open("rb") as file:
            magic = file.read(len(PARQUET_MAGIC) + 1)
        # Require a binary byte after the magic, because a CSV file may start with a column named PAR1.
        if magic.startswith(PARQUET_MAGIC) and CONTROL_CHARACTER.match(magic[-1:].decode("latin-1")):
            return True
        return path.suffix.lower() == ".parquet" and not _is_text_table(_head(path), min_rows=2)
    return False


def parquet_files(folder: FolderTree, *, is_private: bool = False) -> dict[str, Path]:
    """Return a folder's Parquet files by name, including Hive's 000000_0 but not files such as _metadata.

    For private data, each file is judged by itself, because a file may hold a single sample.
    """
    by_suffix = {name: folder.paths[name] for name in folder.names if name.lower().endswith(".parquet")}
    others = [name for name in folder.names if not folder.paths[name].name.startswith("_")]
    if is_private:
        originals = [name for name in others if ".parquet" not in folder.paths[name].name.lower()]  # no a.parquet.bak
        return by_suffix | {name: folder.paths[name] for name in originals if is_parquet(folder.paths[name])}
    if by_suffix or not any(is_parquet(folder.paths[name]) for name in others[:INSPECTED_FILES_MAX]):
        return by_suffix
    return {name: folder.paths[name] for name in others if is_parquet(folder.paths[name])}


def tables_by_content(tree: Tree) -> list[str]:
    """Return the files in a folder or archive whose content looks like a text table."""
    tables = []
    for name in [*filter(may_be_table, tree.names)][:INSPECTED_FILES_MAX]:
        with suppress(DataError, *ARCHIVE_READ_ERRORS):
            head = _head(tree.paths[name] if isinstance(tree, FolderTree) else tree.read(name))
            if _is_text_table(head, FOLDER_TABLE_ROWS_MIN):
                tables.append(name)
    return tables


def may_be_table(name: str) -> bool:
    """Return whether a file's name allows it to be a table."""
    return not is_picture(name) and not name.lower().endswith(NON_TABLE_SUFFIXES)


def _head(source: Path | bytes) -> bytes:
    """Return the first bytes of a file, decompressed if necessary. Raises one of `ARCHIVE_READ_ERRORS`."""
    if isinstance(source, Path) and not source.is_file():  # reading a pipe would wait for ever
        return b""
    with source.open("rb") if isinstance(source, Path) else io.BytesIO(source) as file:
        unpacker = find_decompressor(file.read(8))
        file.seek(0)
        return read_at_most(unpacker(file) if unpacker else file, HEAD_BYTES)


def _is_text_table(head: bytes, min_rows: int) -> bool:
    """Return whether a file starts like JSON or with rows of equal width. TOML experiment files are excluded."""
    text = decode(head, "replace")
    if len(head) == HEAD_BYTES and "\n" in text:
        text = text.rpartition("\n")[0]
    if CONTROL_CHARACTER.search(text) or TOML_LINE.search(text):
        return False
    if re.match(r'\s*(\{\s*"|\[\s*[\[{])', text):
        # Accept JSON only if the user named this file (min_rows is then 1). JSON found in a folder is usually metadata.
        return min_rows == 1
    rows = first_rows(text)
    (width, count), *_ = Counter(map(len, rows)).most_common(1) or [(0, 0)]
    if count < min_rows or count < REGULAR_SHARE_MIN * (len(rows) - 1):
        return False
    return (width > 1 and count > 2) or any(is_number(cell.strip()) for cell in rows[-1] if len(rows[-1]) == width)
