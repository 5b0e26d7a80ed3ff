"""Tests `gossip predict` on tables and folders, and tabular models through the Python API."""

import csv
import shutil
from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.models.portable import pack, read
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.runs.trained_model import open_model
from gossip.builtin.spec.own_data import experiment_for
from gossip.builtin.training.building import build_experiment_model
from gossip.errors import DataError, DataWarning
from gossip.node.folder import RunFolder
from tests.commands.test_evaluate import DIGIT, gossip, json_result


@pytest.fixture
def table_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    """Create a run whose model classifies pressure as "low" or "high", and ignores age."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    rows = [f"{n},{n * 7 % 40},{'low' if n < 20 else 'high'}" for n in range(40)]
    (tmp_path / "t.csv").write_text("\n".join(["pressure,age,label", *rows]))
    experiment = experiment_for(tmp_path / "t.csv", nodes=1, changes={"model.layers": ["dense classes"]})
    run = create_folder(experiment, tmp_path / "run")
    model = build_experiment_model(experiment)
    x = model.init(1)
    x[:] = 0
    x[:4] = [5, 0, -5, 0]  # weights of "high", then of "low"
    save_model(run, model, x, experiment)
    return run


def test_predict_classifies_new_table_rows(table_run: RunFolder, tmp_path: Path) -> None:
    """Columns are matched by name, extra columns are ignored, and missing cells are tolerated."""
    new_rows = tmp_path / "new.csv"
    new_rows.write_text("name,age,Pressure\n=1+1,3,2.5\nAnn,,38\n")
    answers = json_result("predict", table_run.path, new_rows, "--out", tmp_path / "answers.csv")["answers"]
    assert [answer["class"] for answer in answers] == ["low", "high"]
    with (tmp_path / "answers.csv").open(newline="") as file:
        assert [row["class"] for row in csv.DictReader(file)] == ["low", "high"]
    model = open_model(table_run.path)
    with pytest.warns(DataWarning, match="age: missing"):
        assert model.predict([[2.5, 3], [38, np.nan]])[0] == ["low", "high"] == model.predict(new_rows)[0]
    assert model.predict([38, 3])[0] == ["high"]


def test_rows_unlike_the_training_data_are_counted_and_marked(table_run: RunFolder, tmp_path: Path) -> None:
    new_rows = tmp_path / "new.csv"
    out = tmp_path / "answers.csv"
    new_rows.write_text("pressure,age\n3,20\nabout 30,20\n30000,20\n")
    row_problems = [[], ["pressure: not a number"], ["pressure: far out of range"]]
    report = json_result("predict", table_run.path, new_rows, "--out", out)
    assert [answer["problems"] for answer in report["answers"]] == row_problems
    assert [(problem["rows"], problem["examples"]) for problem in report["problems"]] == [
        (1, ["about 30"]),
        (1, ["30000"]),
    ]
    with out.open(newline="") as file:
        assert [row["problems"] for row in csv.DictReader(file)] == ["".join(texts) for texts in row_problems]
    lines = gossip("predict", table_run.path, new_rows).output.splitlines()
    assert ["!" in line for line in lines[:3]] == [False, True, True] and lines[3].startswith("2 of 3 rows are unlike")
    with pytest.warns(DataWarning, match="2 of 3 rows"):
        assert open_model(table_run.path).predict(new_rows).problems == row_problems
    new_rows.write_text("pressure,age\n3,20\n45,0\n")
    assert json_result("predict", table_run.path, new_rows, "--out", out)["problems"] == []
    assert out.read_text().startswith("name,class,high,low\n")


def test_legacy_pixel_format_model_gets_clipped_rows(table_run: RunFolder, tmp_path: Path) -> None:
    """A model in the old format clips table values to the training range, and a model in the new format does not.

    The old format ("gossip-2") stored rows as pixels. Models with float features use "gossip-3", which earlier versions
    reject.
    """
    model_file = read(table_run.model)
    legacy_path = tmp_path / "old.safetensors"
    legacy_path.write_bytes(
        pack(
            model_file.layers,
            model_file.classes,
            model_file.mean,
            model_file.std,
            model_file.x / 9,
            columns=model_file.columns,
        )
    )
    assert b"gossip-2" in legacy_path.read_bytes() and b"gossip-3" in table_run.model.read_bytes()
    _, (at_maximum, above_maximum) = open_model(legacy_path).predict([[39, 3], [60, 3]])
    assert (at_maximum == above_maximum).all()
    _, (at_maximum, above_maximum) = open_model(table_run.model).predict([[39, 3], [60, 3]])
    assert above_maximum[1] < at_maximum[1]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ("name,age\nAnn,3\n", "no column 'pressure', from which the model learnt; it has name, age"),
        ("age,pressure\n3,much\n", "'pressure' holds words; expected numbers"),
    ],
)
def test_predict_refuses_missing_or_non_numeric_columns(
    table_run: RunFolder, tmp_path: Path, rows: str, message: str
) -> None:
    (tmp_path / "new.csv").write_text(rows)
    with pytest.raises(DataError, match=message):
        open_model(table_run.path).predict(tmp_path / "new.csv")
    with pytest.raises(DataError, match=r"expected \[n, 2\]: pressure, age"):
        open_model(table_run.path).predict([[1.0, 2.0, 3.0]])


def test_standalone_model_file_predicts_new_rows(
    table_run: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the run nor the prepared data is available on this machine."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "elsewhere"))
    copied_model = shutil.copy(table_run.model, tmp_path / "sent.safetensors")
    (tmp_path / "new.csv").write_text("age,pressure\n3,2\n3,37\n")
    answers = json_result("predict", copied_model, tmp_path / "new.csv")["answers"]
    assert [answer["class"] for answer in answers] == ["low", "high"]
    model_file = read(Path(copied_model))
    assert [name for name, _, _ in model_file.columns] == ["pressure", "age"] and model_file.label == "label"


def remove_column_names(run: RunFolder) -> None:
    """Rewrite the run's model file without column names, as earlier versions wrote it."""
    model_file = read(run.model)
    run.model.write_bytes(
        pack(model_file.layers, model_file.classes, model_file.mean, model_file.std, model_file.x, model_file.spec)
    )


def test_legacy_model_takes_columns_from_prepared_data(
    table_run: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Model files of earlier versions do not store the column names."""
    remove_column_names(table_run)
    (tmp_path / "new.csv").write_text("age,pressure\n3,2\n")
    assert json_result("predict", table_run.path, tmp_path / "new.csv")["answers"][0]["class"] == "low"
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "elsewhere"))
    outcome = gossip("predict", table_run.path, tmp_path / "new.csv")
    assert "the names of its columns are not on this machine" in str(outcome.exception)


def test_predict_classifies_a_folder_of_pictures(tmp_path: Path) -> None:
    layers = resolve_layers(("dense classes",), (28, 28, 1), 2)
    model_path = tmp_path / "shapes.safetensors"
    model_path.write_bytes(pack(layers, ("bar", "ring"), (0.5,), (1,), build_model(layers, (0.5,), (1,)).init(1)))
    for number in range(3):
        (tmp_path / f"in/day {number}").mkdir(parents=True)
        shutil.copy(DIGIT, tmp_path / f"in/day {number}/=1.png")
    single_prediction = json_result("predict", model_path, DIGIT)
    answers = json_result("predict", model_path, tmp_path / "in")["answers"]
    assert [answer["name"] for answer in answers] == [f"day {number}/=1.png" for number in range(3)]
    assert {answer["class"] for answer in answers} == {single_prediction["class"]}
    (tmp_path / "empty").mkdir()
    assert "no pictures there" in str(gossip("predict", model_path, tmp_path / "empty").exception)
