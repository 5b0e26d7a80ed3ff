"""Test helpers that write small CSV files and schemas (TOML files that describe the columns), and open them."""

import csv
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from gossip.data.sources.opening import open_source
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.source import Source


def write_columns(name: str = "t.csv", /, **columns: Sequence[object]) -> Path:
    """Write a table. Unless it has a label column, the labels alternate between ill and well."""
    rows = len(next(iter(columns.values())))
    columns.setdefault("label", [("ill", "well")[row % 2] for row in range(rows)])
    with Path(name).open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([list(columns), *zip(*columns.values(), strict=True)])
    return Path(name)


def schema_options(text: str) -> ReadOptions:
    """Write a schema file, and return the options that name it."""
    Path("schema.toml").write_text(text, encoding="utf-8")
    return ReadOptions.from_user("schema.toml", "")


def open_with_schema(path: Path, text: str) -> Source:
    return open_source(path, options=schema_options(text))


def encoded_rows(source: Source) -> np.ndarray:
    """Return float32[rows, features], as a model gets them."""
    shape = source.reader.shape(0)
    return np.stack([source.reader.pixels(row, shape, "pad").ravel() for row in range(len(source.items))])


@pytest.fixture(autouse=True)
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test in a temporary folder with an empty cache, and write as few data files as possible."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / ".cache"))
    monkeypatch.setattr("gossip.data.sources.preparing.CHUNKS", 1)
