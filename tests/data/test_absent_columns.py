"""Tests joining a swarm with a table that lacks columns or mixes units."""

from collections.abc import Sequence

import numpy as np
import pytest
from csv_tables import working_folder, write_columns  # noqa: F401

from gossip.builtin.spec.members_data import Own, begin_with, in_form
from gossip.data.recipes import Recipe
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.opening import open_source
from gossip.data.store import load_dataset
from gossip.errors import DataError

ROWS = range(60)
WEIGHTS = [60 + n / 2 for n in ROWS]
COLUMNS: dict[str, Sequence[object]] = {
    "weight": WEIGHTS,
    "pulse": [150 + n * 7 % 41 for n in ROWS],
    "iron": [n % 13 / 10 for n in ROWS],
    "albumin": [30 + n * 5 % 23 for n in ROWS],
    "ward": ["north", "south", "east"] * 20,
    "seen": [f"2024-03-{1 + n % 28:02}" for n in ROWS],
}


@pytest.fixture
def recipe() -> Recipe:
    return begin_with(Own(data=write_columns("first.csv", **COLUMNS))).recipe


def join(recipe: Recipe, lacks: Sequence[str] = (), **others: Sequence[object]) -> tuple[np.ndarray, str]:
    """Return a member's training rows and warnings."""
    columns = {title: cells for title, cells in COLUMNS.items() if title not in lacks} | others
    prepared = in_form(Own(data=write_columns(f"{len(lacks)} {len(others)}.csv", **columns)), recipe)
    rows = load_dataset(prepared.recipe, str(prepared.folder)).train_images
    return np.asarray(rows), " ".join(prepared.warning_lines)


def test_absent_columns_are_read_like_empty_ones(recipe: Recipe) -> None:
    absent = ["albumin", "ward", "seen"]
    rows, warnings = join(recipe, absent, height=[1000 + n for n in ROWS])
    assert np.array_equal(rows, join(recipe, **dict.fromkeys(absent, [""] * 60))[0])
    assert "treated as missing in all its rows" in warnings
    assert "3 (albumin, ward, seen)" in warnings


@pytest.mark.parametrize(
    ("title", "other", "reason"),
    [
        ("albumin", "albumen", "a similar name"),
        ("albumin", "ALB", "a similar name"),
        ("albumin", "serum albumin (g/l)", "a similar name"),
        ("albumin", "protein", "similar values"),
        ("ward", "station", "similar values"),
    ],
)
def test_renamed_column_is_refused_until_an_empty_one_is_added(
    recipe: Recipe, title: str, other: str, reason: str
) -> None:
    with pytest.raises(DataError, match=f"with {reason}.*rename it to '{title}'.*add an empty column"):
        join(recipe, [title], **{other: COLUMNS[title]})
    join(recipe, **{title: [""] * 60, other: COLUMNS[title]})


def test_table_that_lacks_most_columns_is_refused(recipe: Recipe) -> None:
    with pytest.raises(DataError, match="seems to be another table"):
        join(recipe, ["weight", "pulse", "iron", "ward"])


def test_array_with_fewer_columns_is_refused() -> None:
    """Nothing says which column is absent."""
    rows = np.random.RandomState(1).normal(size=(40, 4))
    recipe = begin_with(Own(data=(rows, ["ill", "well"] * 20))).recipe
    with pytest.raises(DataError, match="known only by their position"):
        in_form(Own(data=(rows[:, 1:], ["ill", "well"] * 20)), recipe)


def test_mixed_units_are_read_in_the_one_that_fits_a_swarm_without_units(recipe: Recipe) -> None:
    cells = [f"{kg * 1000:.0f} g" if n % 3 else f"{kg} kg".replace(".", ",") for n, kg in enumerate(WEIGHTS)]
    mixed, _ = join(recipe, weight=cells)
    assert np.allclose(np.sort(mixed, axis=0), np.sort(join(recipe)[0], axis=0))
    with pytest.raises(DataError, match="holds numbers in g and kg; expected numbers without a unit"):
        new_rows([["weight"], *([cell] for cell in cells)], [("weight", 60, 90)], "new.csv")


@pytest.mark.parametrize(
    ("templates", "warning"),
    [
        (("{} mg/dl", "{} mmol/l"), "mix units which gossip cannot convert (mg/dl, mmol/l)"),
        (("{}", "{}e3 g"), "without a unit, read as g but far from the others"),
        (("{}", "{} kg"), ""),
    ],
)
def test_units_that_cannot_be_reconciled_are_named(templates: tuple[str, str], warning: str) -> None:
    cells = [templates[n // 2 % 2].format(weight) for n, weight in enumerate(WEIGHTS)]
    lines = " ".join(open_source(write_columns(weight=cells, iron=COLUMNS["iron"])).diagnostics.lines())
    assert warning in lines if warning else not lines
