"""Parsing settings for a table's columns, which are stored with prepared data and trained models."""

from dataclasses import dataclass
from typing import Literal

DecimalMark = Literal[".", ","]


@dataclass(frozen=True, slots=True)
class ColumnFormat:
    """How a column was read for training, so that new rows are read in the same way.

    Columns that use only the defaults have no ColumnFormat. `gossip.data.sources.schema.Field` describes the settings
    in detail.
    """

    column: str
    decimal: DecimalMark = "."
    unit: str = ""
    marks: bool = False  # whether annotated numbers such as <5, ~5 and 5* are read as 5
    # Cell texts that mean a missing value.
    missing: tuple[str, ...] = ()


ColumnFormats = tuple[ColumnFormat, ...]
