"""Tests for the analysis of misclassified samples."""

from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.models.layout import named_parameters, parameter_layout
from gossip.builtin.models.portable import PortableModel
from gossip.builtin.runs.mistakes import Examination, _decode_cell, examine
from gossip.builtin.runs.trained_model import TrainedModel
from gossip.builtin.spec.own_data import experiment_for
from gossip.data.sources.scaling import scale_rows
from gossip.data.store import load_dataset


@pytest.fixture
def table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write a table whose label is "yes" from an age of 50, with one mislabelled row."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    parts = ["train"] * 60 + ["test"] * 40
    rows = [
        f"{number % 10 * 10},{'xyz'[number % 3]},{part},{'yes' if (number % 10 >= 5) != (number == 94) else 'no'}"
        for number, part in enumerate(parts)
    ]
    (tmp_path / "t.csv").write_text("\n".join(["age,ward,split,label", *rows]))
    return tmp_path / "t.csv"


def examine_age_model(table: Path) -> Examination:
    """Examine a linear model that is set up to classify by age alone."""
    experiment = experiment_for(table, nodes=1, changes={"model": {"layers": ["dense classes"]}})
    recipe, layers = experiment.recipe, experiment.layers
    x = np.zeros([*parameter_layout(layers).values()][-1].end, np.float32)
    model = PortableModel(layers, recipe.classes, (0.5,), (1.0,), x, b"")
    trained = TrainedModel(table, model, recipe)
    age = [name for name, _, _ in trained.columns].index("age")
    named_parameters(x, parameter_layout(layers))["0.dense.weight"][:, age] = (-4, 4)
    dataset = load_dataset(recipe, parts=("test",))
    return examine(trained, dataset, dataset.test_labels, max_mistakes=10)


def test_examine_finds_the_mislabelled_row(table: Path) -> None:
    """The age is reported as misleading. The column "ward" has no effect, so it is omitted."""
    examination = examine_age_model(table)
    assert examination.confusion.tolist() == [[19, 0], [1, 20]]
    [mistake] = examination.mistakes
    assert mistake.title == "t.csv row 95" and mistake.values == {"age": "40"}
    assert (mistake.label, mistake.answer) == (1, 0) and 0.5 < mistake.probability < 1


def test_decode_cell_recovers_dates_and_out_of_range_numbers() -> None:
    columns = [("days(seen - 1970-01-01)", 20_000.0, 20_100.0), ("age", 18.0, 40.0)]
    row = scale_rows(np.array([[20_089.0, 87.5]]), columns).ravel()
    assert [_decode_cell("seen", columns, row, [0]), _decode_cell("age", columns, row, [1])] == [
        "about 2025-01-01",
        "87.5",
    ]
