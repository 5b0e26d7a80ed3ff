"""Tests the detection of new rows that do not match the training table."""

from collections.abc import Callable, Sequence

import numpy as np
import pytest

from gossip.data.sources.differences import differences
from gossip.data.sources.features import compute_named_features, numeric_features
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.numbers import table_source
from gossip.data.sources.scaling import fit_and_scale, position_in_range, scale_rows
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.table import Table

Draw = Callable[[np.random.Generator, int], np.ndarray]
# Distributions of typical table columns. Each function draws n values.
POPULATIONS: dict[str, Draw] = {
    "grams": lambda rng, n: rng.normal(1500, 300, n),
    "centimetres": lambda rng, n: rng.normal(172, 9, n),
    "kilograms": lambda rng, n: rng.normal(75, 14, n),
    "celsius": lambda rng, n: rng.normal(37, 0.6, n),
    "centred": lambda rng, n: rng.normal(0, 1, n),
    "percent": lambda rng, n: rng.uniform(0, 100, n),
    "waiting": lambda rng, n: rng.exponential(5, n),
    "income": lambda rng, n: rng.lognormal(10, 0.8, n),
    "long tail": lambda rng, n: rng.lognormal(0, 2, n),
    "mostly 0": lambda rng, n: rng.lognormal(5, 1, n) * (rng.random(n) < 0.2),
    "mostly 1": lambda rng, n: rng.zipf(2, n).astype(float),
    "children": lambda rng, n: rng.poisson(1.2, n).astype(float),
    "yes or no": lambda rng, n: (rng.random(n) < 0.3).astype(float),
}


def count_differences(train_values: np.ndarray, new_values: Sequence[object]) -> dict[str, int]:
    """Compare new values with a training column, and count the affected rows per kind of difference."""
    columns, _ = fit_and_scale(numeric_features("x", train_values))
    cells = {"x": [*map(str, new_values)]}
    table = compute_named_features([name for name, _, _ in columns], cells, "new.csv")
    return {difference.kind: len(difference.rows) for difference in differences(columns, cells, table)}


@pytest.mark.parametrize("name", POPULATIONS)
def test_another_sample_of_the_same_population_is_not_reported(name: str) -> None:
    draw = POPULATIONS[name]
    rng = np.random.default_rng(1)
    reports = [
        count_differences(draw(rng, train_size), draw(rng, new_size))
        for train_size in (60, 600)
        for new_size in (1, 5, 20, 200) * 4
    ]
    assert not [counts for counts in reports if "another unit" in counts]
    assert sum(counts.get("far out of range", 0) for counts in reports) <= 4, "1,800 rows may have a few outliers"


@pytest.mark.parametrize(
    ("name", "factor", "offset"),
    [
        ("grams", 0.001, 0),
        ("centimetres", 0.01, 0),
        ("centimetres", 1 / 2.54, 0),
        ("kilograms", 2.2046, 0),
        ("celsius", 1.8, 32),
        ("centred", 1000, 0),
        ("percent", 0.01, 0),
        ("percent", 10, 0),
        ("waiting", 60, 0),
        ("waiting", 1 / 60, 0),
        ("income", 0.001, 0),
        ("long tail", 1000, 0),
        ("mostly 0", 1000, 0),
        ("yes or no", 1, 1),
    ],
)
def test_another_unit_is_reported_for_the_whole_column(name: str, factor: float, offset: float) -> None:
    draw = POPULATIONS[name]
    rng = np.random.default_rng(2)
    assert count_differences(draw(rng, 500), draw(rng, 100) * factor + offset) == {"another unit": 100}


def test_individual_bad_cells_are_reported() -> None:
    grams = POPULATIONS["grams"](np.random.default_rng(3), 200)
    assert count_differences(grams, [1400, 1.5, 1_600_000, "about 2400", "", 2300]) == {
        "not a number": 1,
        "missing": 1,
        "far out of range": 2,
    }


def test_missing_cell_is_not_reported_if_training_data_had_missing_cells() -> None:
    grams = POPULATIONS["grams"](np.random.default_rng(3), 200)
    grams[:40] = np.nan
    assert count_differences(grams, [1400, "", "heavy"]) == {"not a number": 1}


def test_unknown_categories_and_invalid_dates_are_reported() -> None:
    """Dates shortly after the training range are normal in new rows, and must not be reported."""
    days = [f"2026-{1 + n % 12:02}-{1 + n % 28:02}" for n in range(40)]
    source = table_source(
        Table(["sold", "field", "label"], [days, ["north", "south"] * 20, ["a", "b"] * 20]), "t", DataDiagnostics()
    )
    rows = [["sold", "field"], ["2027-01-20", " North"], ["soon", "N"], ["2027-01-21", ""], ["1927-01-21", "south"]]
    assert [
        (difference.column, difference.kind, difference.rows)
        for difference in new_rows(rows, source.columns, "new.csv")[1]
    ] == [
        ("sold", "not a date", (1,)),
        ("sold", "far out of range", (3,)),
        ("field", "unknown word", (1,)),
        ("field", "missing", (2,)),
    ]


def test_scaling_is_monotonic_and_bounds_outliers() -> None:
    ages = np.array([-1e300, 0, 18, 25, 25.01, 40, 59, 61, 90, 999, 1e300])
    features = scale_rows(ages[:, None], [("age", 18, 40)]).ravel()
    assert (np.diff(features) > 0).all()
    assert np.abs(features).max() <= 4
    assert [18 + 22 * position_in_range(float(feature)) for feature in features[1:-1]] == pytest.approx(
        ages[1:-1], abs=0.01
    )
    assert scale_rows(ages[:, None], [("age", 18, 40)], "uint8").ravel().tolist() == [0, 0, 0, 81, 81, *[255] * 6]


def test_rare_category_is_scaled_to_zero_and_one() -> None:
    """The 99th percentile of a rare one-hot feature is below 1, so scaling by percentiles would distort it."""
    _, rows = fit_and_scale([("ward = x", (np.arange(200) < 2).astype(float))])
    assert {*rows.ravel().tolist()} == {0, 1}
