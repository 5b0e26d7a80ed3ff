"""Tests that features are derived from table columns, and computed identically for new rows."""

from __future__ import annotations

import numpy as np
import pytest

from gossip.data.sources.features import described, of_new_rows, of_numbers, of_words, source_of
from gossip.data.sources.scaling import percentiles
from gossip.errors import DataError

RNG = np.random.RandomState(1)


def test_the_names_tell_how_to_make_the_numbers() -> None:
    """The feature names alone must be enough to reproduce the training values."""
    balance = np.round(np.sinh(RNG.normal(0, 4, 200)), 3)
    price = np.round(np.exp(RNG.normal(0, 3, 200)), 3) + 0.001
    age = np.where(RNG.rand(200) < 0.2, np.nan, np.round(RNG.rand(200) * 80))
    ward = [["North", "south", "", "East wing"][n] for n in RNG.randint(0, 4, 200)]
    features = [*of_numbers("price", price), *of_numbers("balance", balance), *of_numbers("age", age)]
    features += of_words("ward", ward)
    names = [name for name, _ in features]
    assert names[:2] == ["price", "log(price)"] and names[3].startswith("asinh(balance / ")
    assert names[4:6] == ["age", "age is missing"] and {*names[6:]} == {
        f"ward = {w}" for w in ("North", "south", "nothing", "East wing")
    }
    assert [*dict.fromkeys(source_of(name, names) for name in names)] == ["price", "balance", "age", "ward"]
    columns = {
        "Ward": [cell.upper() for cell in ward],
        "age": ["" if np.isnan(value) else str(value) for value in age],
        "balance": [*map(str, balance)],
        "other": ["x"] * 200,
        "Price": [*map(str, price)],
    }
    again = of_new_rows(names, columns, "new.csv")
    np.testing.assert_allclose(again, np.stack([values for _, values in features], axis=1))
    told = described([(name, 0.0, 1.0) for name in names])
    assert told["age"] == "numbers, most from 0 to 1, some are missing" and "logarithm" in told["price"]


def test_ordinary_numbers_and_odd_titles_stay_as_they_are() -> None:
    """A column may itself be called log(x)."""
    assert [name for name, _ in of_numbers("length", RNG.normal(5, 1, 100))] == ["length"]
    assert source_of("log(x)", ["log(x)"]) == "log(x)"
    found = of_new_rows(["log(x)"], {"log(x)": ["1.5", "-2"]}, "new.csv")
    assert found.ravel().tolist() == [1.5, -2.0]


def test_words_that_tell_nothing_are_left_out() -> None:
    assert of_words("name", [f"person {n}" for n in range(50)]) == [] == of_words("country", ["here"] * 50)


def test_a_column_that_is_not_there_is_named() -> None:
    with pytest.raises(DataError, match=r"new\.csv: no column 'sex', from which the model learnt; it has age"):
        of_new_rows(["age", "sex = male"], {"age": ["3"]}, "new.csv")


def test_percentiles_are_numpys() -> None:
    """The results must be bit-identical, because prepared data sets are checksummed."""
    for count in (1, 2, 3, 96, 101):
        values = np.sort(RNG.normal(size=count))
        assert percentiles(values, (1, 25, 75, 99)) == np.percentile(values, (1, 25, 75, 99)).tolist()
