"""Tests new rows that use another date order or decimal mark, or vary in a column that was constant in training.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format.
"""

from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.runs.prediction import Prediction
from gossip.builtin.spec.members_data import Own, begin_with, in_form
from gossip.builtin.spec.members_tables import without_rare_categories
from gossip.builtin.spec.own_data import plan_preparation
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.data.sources.features import describe_columns
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.numbers import table_source
from gossip.data.sources.scaling import Column
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.text_table import guess_header
from gossip.data.store import load_dataset

# One feature as (name, low, high). Its range is the year 2025, in days since 1970.
DATE_FEATURES: list[Column] = [("days(visit as day/month - 1970-01-01)", 20_089, 20_453)]
DECIMAL_COMMA_ROWS = [["income", "x"], ["4.300", "0,406"], ["950", "0,5"]]


def prediction_warnings(rows: list[list[str]], columns: list[Column]) -> tuple[list[str], list[list[str]]]:
    """Encode the rows, and return the warnings about the whole table and the problems of each row."""
    prediction = Prediction((["a"] * (len(rows) - 1), np.ones((len(rows) - 1, 1), np.float32)))
    prediction.differences = new_rows(rows, columns, "new.csv")[1]
    return prediction.report(), prediction.problems


def test_unambiguous_dates_override_the_training_order() -> None:
    american = [["visit"], ["01/24/2025"], ["10/05/2025"]]
    european = [["visit"], ["24/01/2025"], ["05/10/2025"]]
    assert np.array_equal(new_rows(american, DATE_FEATURES, "t")[0], new_rows(european, DATE_FEATURES, "t")[0])
    (line,), problems = prediction_warnings(american, DATE_FEATURES)
    assert "cannot be day/month" in line
    assert problems == [[], []]
    assert prediction_warnings(european, DATE_FEATURES)[0] == []
    ambiguous = new_rows([["visit"], ["05/10/2025"]], DATE_FEATURES, "t")
    assert ambiguous[0][0] == new_rows(european, DATE_FEATURES, "t")[0][1]
    assert not ambiguous[1]


@pytest.mark.parametrize(
    ("low", "high", "expected"), [(300, 5300, 0.8), (0.3, 5.3, 0.8)], ids=["thousands", "a model that learnt 4.3"]
)
def test_decimal_mark_is_inferred_from_other_columns_and_model_range(low: float, high: float, expected: float) -> None:
    """The cell 4.300 may mean 4300 or 4.3. The interpretation that fits the model's range is scaled to 0.8."""
    rows = [*DECIMAL_COMMA_ROWS, ["2.100", "0,7"]]
    assert new_rows(rows, [("income", low, high), ("x", 0, 1)], "t")[0].flat[0] == pytest.approx(expected)


@pytest.mark.parametrize(("other", "largest"), [("0,5", 4500), ("0.5", 4.5), ("7", 4.5), ("a, b", 4.5)])
def test_training_table_decimal_mark_is_inferred_across_columns(other: str, largest: float) -> None:
    """`other` is the cell of a second column. It decides whether the income 4.500 is read as 4500 or as 4.5."""
    rows = [["income", "x", "label"], *[["4.500", other, "a"], ["1.200", other, "b"]] * 5]
    source = without_rare_categories(table_source(guess_header(rows), "t", DataDiagnostics()))
    assert source.columns[0][2] == largest
    assert source.reader.pixels(0, source.reader.shape(0), "crop").flat[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("constant", "values"),
    [
        (0, np.linspace(0, 1e-3, 50)),
        (0, np.linspace(20_000, 90_000, 50)),
        (500, np.linspace(100, 5_000, 50)),
        ("oral", ["oral", "injected"]),
        ("2025-01-01", ["2025-02-01", "2025-09-01"]),
    ],
)
def test_a_column_that_is_constant_for_the_first_member_is_learnt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, constant: object, values: list[object]
) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    indices = np.random.default_rng(1).integers(len(values), size=300)
    for name, doses in (("a.csv", [constant] * len(values)), ("b.csv", values)):
        lines = (f"{n / 5},{doses[index]},{'ab'[2 * index // len(values)]}\n" for n, index in enumerate(indices))
        (tmp_path / name).write_text("age,dose,label\n" + "".join(lines))
    experiment = begin_with(Own(data=tmp_path / "a.csv"))
    prepared = in_form(Own(data=tmp_path / "b.csv"), experiment.recipe)
    data = load_dataset(experiment.recipe, str(prepared.folder))
    model = build_experiment_model(experiment)
    trainer = Trainer(experiment.train, 1, model, data, np.arange(len(data.train_labels)), order_seed=1)
    for step in range(2_000):
        trainer.progress = step / 2_000
        trainer.step()
    assert model.evaluate(trainer.x, data.test_images, data.test_labels).accuracy > 0.9
    assert not prepared.warning_lines


def test_joining_member_is_warned_when_no_feature_scale_fits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first member's column is always 0. Features scaled around 0 can barely distinguish 1990 from 2019."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    ages = np.arange(30.0)
    labels = ["a", "b"] * 15
    recipe = begin_with(Own(data=(np.c_[ages, 0 * ages], labels))).recipe
    (warning,) = in_form(Own(data=(np.c_[ages, 1990 + ages], labels)), recipe).warning_lines
    assert "column 2: always 0 there" in warning


def test_constant_training_column_is_reported_when_it_varies() -> None:
    rows = [["age", "dose", "label"], *([str(20 + n), "0", "ab"[n % 2]] for n in range(40))]
    source = table_source(guess_header(rows), "t", DataDiagnostics())
    assert describe_columns(source.columns)["dose"] == "always 0"
    (line,), problems = prediction_warnings([["age", "dose"], ["30", "0.004"]], [*source.columns])
    assert "always 0" in line
    assert problems == [[]]
    assert prediction_warnings([["age", "dose"], ["30", "0"]], [*source.columns])[0] == []
    assert prediction_warnings([["age", "dose"], ["30", "90"]], [*source.columns])[1] == [
        ["dose: far from its constant"]
    ]


@pytest.mark.parametrize(
    ("first_format", "joining_format", "warning"),
    [
        ("{1}/{0}/2025", "{0}/{1}/2025", "cannot be day/month"),
        ("{1}/{0}/2025", "{0}/3/2025", ""),
        ("2025-{0}-{1}", "{0}/3/2025", "may be day/month or month/day"),
    ],
)
def test_joining_member_is_warned_about_date_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first_format: str, joining_format: str, warning: str
) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    for name, date_format in (("a.csv", first_format), ("b.csv", joining_format)):
        lines = (f"{date_format.format(1 + n % 12, 1 + n % 28)},{n},{'ab'[n % 2]}\n" for n in range(40))
        (tmp_path / name).write_text("visit,x,label\n" + "".join(lines))
    warnings = in_form(Own(data=tmp_path / "b.csv"), begin_with(Own(data=tmp_path / "a.csv")).recipe).warning_lines
    assert [warning in line for line in warnings] == ([True] if warning else [])


@pytest.mark.parametrize(("gap", "dtype"), [(0, "uint8"), (10_000, "float32")])
def test_small_table_is_quantised_only_if_values_stay_distinct(tmp_path: Path, gap: int, dtype: str) -> None:
    rows = (f"{n / 10 + gap * (n > 50)},{'xy'[n % 2]}\n" for n in range(100))
    (tmp_path / "t.csv").write_text("a,label\n" + "".join(rows))
    assert plan_preparation(tmp_path / "t.csv", folder=tmp_path / "out").run().recipe.dtype == dtype


def test_prepared_table_preserves_distinct_values(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("a,label\n" + "".join(f"{n / 10},{'xy'[n % 2]}\n" for n in range(1_000)))
    prepared = plan_preparation(tmp_path / "t.csv", folder=tmp_path / "out").run()
    data = load_dataset(prepared.recipe, str(prepared.folder))
    assert len(np.unique(np.concatenate([data.train_images, data.test_images]))) == 1_000


@pytest.mark.parametrize(
    ("low", "high", "value"), [(1100, 4100, 3400), (1.1, 4.1, 3.4), (0, 4100, 3.4)], ids=["grams", "kg", "from 0"]
)
def test_ambiguous_point_without_any_comma_is_read_by_the_model_range(low: float, high: float, value: float) -> None:
    inputs, _ = new_rows([["weight"], ["3.400"]], [("weight", low, high)], "t")
    assert inputs.flat[0] == pytest.approx((value - low) / (high - low))
