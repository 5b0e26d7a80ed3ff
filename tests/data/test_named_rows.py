"""Tests that dicts, Series, namedtuples and similar rows are matched to a model's columns by name."""

from collections import namedtuple
from collections.abc import Callable
from dataclasses import make_dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.training.building import build_experiment_model
from gossip.errors import DataError

pd = pytest.importorskip("pandas")

FRAME = pd.DataFrame({"length": np.arange(20.0), "width": np.arange(20.0) % 7, "soil": ["clay", "sand"] * 10})
LABELS = ["oat"] * 10 + ["rye"] * 10
# Functions that convert a DataFrame to each supported kind of row.
FORMS: dict[str, Callable[[Any], Any]] = {
    "Series": lambda frame: [row for _, row in frame.iterrows()],
    "dicts": lambda frame: frame.to_dict("records"),
    "namedtuples": lambda frame: [*frame.itertuples(index=False)],
    "dataclasses": lambda frame: [make_dataclass("Row", frame.columns)(*row) for row in frame.to_numpy()],
    "structured array": lambda frame: frame.to_records(index=False, column_dtypes={"soil": "S4"}),
}


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def untrained_model(table: Any) -> gossip.TrainedModel:
    experiment = gossip.experiment(table, LABELS)
    run = create_folder(experiment)
    model = build_experiment_model(experiment)
    save_model(run, model, np.random.default_rng(1).normal(0, 0.2, model.dim).astype(np.float32), experiment)
    return gossip.load_model(run.path)


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_rows_are_read_by_name(form: Callable[[Any], Any]) -> None:
    model = untrained_model(FRAME)
    rows = form(FRAME[["width", "length", "soil"]])
    # `predict` returns (classes, probabilities).
    expected = model.predict(FRAME.to_numpy().tolist())[1]
    for inputs in (rows, [*rows], iter(rows)):
        assert np.allclose(model.predict(inputs)[1], expected)
    assert np.allclose(model.predict(rows[12])[1], expected[12])
    with pytest.raises(DataError, match="no column 'width'"):
        model.predict(form(FRAME.rename(columns={"width": "depth"}))[0])
    assert untrained_model(form(FRAME)).columns == model.columns
    assert gossip.experiment(form(FRAME.assign(label=LABELS))).recipe.classes == ("oat", "rye")


def test_predict_accepts_column_dicts_and_rows_with_missing_keys() -> None:
    model = untrained_model(FRAME)
    (first, second) = FRAME[10:12].to_dict("records")
    for kind in ("list", "dict", "series"):
        assert np.allclose(model.predict(FRAME.iloc[:, ::-1].to_dict(kind))[1], model.predict(FRAME)[1])
    assert np.allclose(model.predict([first, dict(reversed(second.items()))])[1], model.predict(FRAME[10:12])[1])
    assert model.predict([first, {"length": 1, "soil": "clay"}], warn=False).problems == [[], ["width: missing"]]
    with pytest.raises(DataError, match="row 2 has no column names"):
        model.predict([first, [1, 2, "clay"]])


def test_unnamed_columns_are_matched_by_position() -> None:
    numbers = FRAME[["length", "width"]]
    named = untrained_model(numbers)
    unnamed = untrained_model(numbers.to_numpy())
    assert [name for name, _, _ in unnamed.columns] == ["column 1", "column 2"], (
        "the DataFrame's cached column names must not be reused"
    )
    assert np.allclose(unnamed.predict(numbers)[1], named.predict(numbers)[1])
    for row in (pd.Series([9, 2]), namedtuple("Row", ["length", "not valid"], rename=True)(9, 2)):
        assert np.allclose(named.predict(row)[1], named.predict([9, 2])[1])
