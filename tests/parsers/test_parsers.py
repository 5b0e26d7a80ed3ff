"""Damaged input ends in the parser's own error or in a value: no other exception, no hang, no end of the process."""

from __future__ import annotations

from pathlib import Path

import pytest
from parser_table import PARSERS
from trials import failures

TABLE = Path(__file__).with_name("parser_table.py")
SEED = 2


@pytest.mark.parametrize(
    "count", [pytest.param(100, marks=pytest.mark.slow), pytest.param(400, marks=pytest.mark.soak)]
)
def test_damage_ends_in_a_clear_error(count: int) -> None:
    """`count` cases for each parser, all in one process: to start one for each would take longer than the cases."""
    found = failures(TABLE, list(PARSERS), SEED, count)
    assert not found, "\n".join(found)
