"""Tests the detection of new rows that do not match the training table."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import pytest

from gossip.data.sources.differences import differences
from gossip.data.sources.features import of_new_rows, of_numbers
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.numbers import table_source
from gossip.data.sources.scaling import images_of, scaled, share_of
from gossip.data.sources.source import Oddities
from gossip.data.sources.table import Table

Draw = Callable[[np.random.Generator, int], np.ndarray]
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


def found_in(first: np.ndarray, new: Sequence[object]) -> dict[str, int]:
    """Compare new values with a training column, and count the affected rows per kind of difference."""
    columns, _ = images_of(of_numbers("x", first))
    cells = {"x": [*map(str, new)]}
    table = of_new_rows([name for name, _, _ in columns], cells, "new.csv")
    return {each.kind: len(each.rows) for each in differences(columns, cells, table)}


@pytest.mark.parametrize("name", POPULATIONS)
def test_another_sample_of_the_same_population_is_not_reported(name: str) -> None:
    draw = POPULATIONS[name]
    rng = np.random.default_rng(1)
    found = [found_in(draw(rng, first), draw(rng, new)) for first in (60, 600) for new in (1, 5, 20, 200) * 4]
    assert not [each for each in found if "another unit" in each]
    assert sum(each.get("far out of range", 0) for each in found) <= 4, "the outliers among 1,800 rows"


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
    assert found_in(draw(rng, 500), draw(rng, 100) * factor + offset) == {"another unit": 100}


def test_single_cells_are_reported_among_good_ones() -> None:
    grams = POPULATIONS["grams"](np.random.default_rng(3), 200)
    assert found_in(grams, [1400, 1.5, 1_600_000, "about 2400", "", 2300]) == {
        "not a number": 1,
        "missing": 1,
        "far out of range": 2,
    }


def test_a_missing_cell_is_not_reported_where_the_model_knows_them() -> None:
    grams = POPULATIONS["grams"](np.random.default_rng(3), 200)
    grams[:40] = np.nan
    assert found_in(grams, [1400, "", "heavy"]) == {"not a number": 1}


def test_words_and_dates() -> None:
    """Dates shortly after the training range are normal in new rows, and must not be reported."""
    days = [f"2026-{1 + n % 12:02}-{1 + n % 28:02}" for n in range(40)]
    first = table_source(
        Table(["sold", "field", "label"], [days, ["north", "south"] * 20, ["a", "b"] * 20]), "t", Oddities()
    )
    rows = [["sold", "field"], ["2027-01-20", " North"], ["soon", "N"], ["2027-01-21", ""], ["1927-01-21", "south"]]
    assert [(each.column, each.kind, each.rows) for each in new_rows(rows, first.columns, "new.csv")[1]] == [
        ("sold", "not a date", (1,)),
        ("sold", "far out of range", (3,)),
        ("field", "unknown word", (1,)),
        ("field", "missing", (2,)),
    ]


def test_numbers_keep_their_order_and_outliers_stay_near() -> None:
    ages = np.array([-1e300, 0, 18, 25, 25.01, 40, 59, 61, 90, 999, 1e300])
    features = scaled(ages[:, None], [("age", 18, 40)]).ravel()
    assert (np.diff(features) > 0).all() and np.abs(features).max() <= 4
    assert [18 + 22 * share_of(float(each)) for each in features[1:-1]] == pytest.approx(ages[1:-1], abs=0.01)
    assert scaled(ages[:, None], [("age", 18, 40)], "uint8").ravel().tolist() == [0, 0, 0, 81, 81, *[255] * 6]


def test_a_rare_word_is_one_like_any_other() -> None:
    """The 99th percentile of its feature lies between 0 and 1."""
    _, rows = images_of([("ward = x", (np.arange(200) < 2).astype(float))])
    assert {*rows.ravel().tolist()} == {0, 1}
