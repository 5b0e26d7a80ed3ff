"""Reads a table of any format as rows of text, for prediction."""

from pathlib import Path

from gossip.data.sources.parquet import read_parquet_rows
from gossip.data.sources.recognising import is_parquet, parquet_files
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.text_table import Rows, read_rows
from gossip.data.sources.trees import FolderTree
from gossip.errors import DataError


def read_table_rows(path: Path, diagnostics: DataDiagnostics) -> Rows:
    """Read a table file, or a folder of Parquet files, as rows of text including any header.

    Raises:
        DataError: If the path is not a readable table.
        MissingExtraError: If it is Parquet and pyarrow is not installed.
    """
    if path.is_dir() or is_parquet(path):
        files = parquet_files(FolderTree(path)) if path.is_dir() else {path.name: path}
        if not files:
            raise DataError(f"{path}: a folder without Parquet files; expected a table, such as new.csv")
        return read_parquet_rows(files)
    try:
        return read_rows(path.read_bytes(), path.name, diagnostics)
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error
