"""Tests that features are derived from table columns, and computed identically for new rows."""

import numpy as np
import pytest

from gossip.data.sources.features import (
    category_features,
    compute_named_features,
    describe_columns,
    numeric_features,
    source_title,
)
from gossip.data.sources.scaling import percentiles
from gossip.errors import DataError

RNG = np.random.RandomState(1)


def test_features_are_recomputed_from_their_names() -> None:
    """The feature names alone must be enough to reproduce the training values."""
    balance = np.round(np.sinh(RNG.normal(0, 4, 200)), 3)
    price = np.round(np.exp(RNG.normal(0, 3, 200)), 3) + 0.001
    age = np.where(RNG.rand(200) < 0.2, np.nan, np.round(RNG.rand(200) * 80))
    ward = [["North", "south", "", "East wing"][n] for n in RNG.randint(0, 4, 200)]
    features = [*numeric_features("price", price), *numeric_features("balance", balance), *numeric_features("age", age)]
    features += category_features("ward", ward)
    names = [name for name, _ in features]
    assert names[:2] == ["price", "log(price)"]
    assert names[3].startswith("asinh(balance / ")
    assert names[4:6] == ["age", "age is missing"]
    assert {*names[6:]} == {f"ward = {w}" for w in ("North", "south", "nothing", "East wing")}
    assert [*dict.fromkeys(source_title(name, names) for name in names)] == ["price", "balance", "age", "ward"]
    columns = {
        "Ward": [cell.upper() for cell in ward],
        "age": ["" if np.isnan(value) else str(value) for value in age],
        "balance": [*map(str, balance)],
        "other": ["x"] * 200,
        "Price": [*map(str, price)],
    }
    recomputed = compute_named_features(names, columns, "new.csv")
    np.testing.assert_allclose(recomputed, np.stack([values for _, values in features], axis=1))
    descriptions = describe_columns([(name, 0.0, 1.0) for name in names])
    assert descriptions["age"] == "numbers, most from 0 to 1, some are missing"
    assert "logarithm" in descriptions["price"]


def test_short_tailed_columns_and_formula_like_titles_are_not_transformed() -> None:
    """A column may itself be called log(x)."""
    assert [name for name, _ in numeric_features("length", RNG.normal(5, 1, 100))] == ["length"]
    assert source_title("log(x)", ["log(x)"]) == "log(x)"
    features = compute_named_features(["log(x)"], {"log(x)": ["1.5", "-2"]}, "new.csv")
    assert features.ravel().tolist() == [1.5, -2.0]


def test_unique_and_constant_categories_yield_no_features() -> None:
    assert (
        category_features("name", [f"person {n}" for n in range(50)])
        == []
        == category_features("country", ["here"] * 50)
    )


def test_missing_column_is_named_in_the_error() -> None:
    with pytest.raises(DataError, match=r"new\.csv: no column 'sex', from which the model learnt; it has age"):
        compute_named_features(["age", "sex = male"], {"age": ["3"]}, "new.csv")


def test_percentiles_match_numpy() -> None:
    """The results must be bit-identical, because prepared data sets are checksummed."""
    for count in (1, 2, 3, 96, 101):
        values = np.sort(RNG.normal(size=count))
        assert percentiles(values, (1, 25, 75, 99)) == np.percentile(values, (1, 25, 75, 99)).tolist()
