"""The part of a table's schema that travels with prepared data, experiments and model files."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

DecimalMark = Literal[".", ","]


@dataclass(frozen=True, slots=True)
class ColumnFormat:
    """How a column was read for training, so that new rows are read in the same way.

    Only columns with a setting have one. The settings are those of `gossip.data.sources.schema.Field`.
    """

    column: str
    decimal: DecimalMark = "."
    unit: str = ""
    marks: bool = False
    missing: tuple[str, ...] = ()


ColumnFormats = tuple[ColumnFormat, ...]
