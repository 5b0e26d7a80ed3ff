"""Fuzzes all parsers. Each must return a value or raise its documented error, and never hang or crash."""

from pathlib import Path

import pytest
from parser_table import PARSERS
from trials import failures

TABLE = Path(__file__).with_name("parser_table.py")
SEED = 2


@pytest.mark.linux("/proc")
@pytest.mark.parametrize("count", [pytest.param(40, marks=pytest.mark.slow), pytest.param(400, marks=pytest.mark.soak)])
def test_parsers_handle_mutated_input(count: int) -> None:
    """Run `count` cases for each parser in one process, since starting a process takes longer than the cases."""
    problems = failures(TABLE, list(PARSERS), SEED, count)
    assert not problems, "\n".join(problems)
