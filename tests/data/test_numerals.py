"""Tests the parsing of numbers in regional and spreadsheet notations."""

import numpy as np
import pytest

from gossip.data.sources.numerals import parse_numeric_column


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["1,084.74", "12", "-1,234,567"], [1084.74, 12, -1234567]),
        (["1.084,74", "12", "1.234"], [1084.74, 12, 1234]),
        (["0,264", "-1,5", "1,2e3"], [0.264, -1.5, 1200]),
        (["5,123", "6,2"], [5.123, 6.2]),
        (["1 084,74", "1\u00a0234,5", "1'234'567"], [1084.74, 1234.5, 1234567]),
        (["(3)", "4-", "\u22125", "+.5"], [-3, -4, -5, 0.5]),
        (["$3.20", "-€ 4", "５"], [3.2, -4, 5]),
        (["12 %", "7.5%"], [12, 7.5]),
        (["1", "#DIV/0!", "n/a", "", "inf"], [1, np.nan, np.nan, np.nan, np.nan]),
        ([*"123456789", "about 10"], [*range(1, 10), np.nan]),
    ],
)
def test_common_number_notations_are_parsed(cells: list[str], expected: list[float]) -> None:
    values = parse_numeric_column(cells)
    assert values is not None
    np.testing.assert_allclose(values, expected)


@pytest.mark.parametrize("cells", [["a", "b"], ["", "n/a"], ["2024-01-02", "2024-01-03"], ["1", "2", "three"], []])
def test_non_numeric_columns_are_rejected(cells: list[str]) -> None:
    assert parse_numeric_column(cells) is None
