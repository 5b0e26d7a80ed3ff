"""Tests `gossip predict` on tables and folders, and tabular models through the Python API."""

from __future__ import annotations

import csv
import shutil
from pathlib import Path

import numpy as np
import pytest

from gossip.errors import DataError, DataWarning
from gossip.models.layers import resolve_layers
from gossip.models.model import build_model
from gossip.models.portable import pack, read
from gossip.runs import RunFolder
from gossip.runs.trained_model import open_model
from gossip.spec.own_data import experiment_for
from gossip.training.building import model_of
from tests.commands.test_evaluate import DIGIT, gossip, result


@pytest.fixture
def of_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    """Create a run whose model classifies pressure as "low" or "high", and ignores age."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    rows = [f"{n},{n * 7 % 40},{'low' if n < 20 else 'high'}" for n in range(40)]
    (tmp_path / "t.csv").write_text("\n".join(["pressure,age,label", *rows]))
    wanted = experiment_for(tmp_path / "t.csv", nodes=1, changes={"model.layers": ["dense classes"]})
    run = RunFolder.create(wanted, tmp_path / "run")
    model = model_of(wanted)
    x = model.init(1)
    x[:] = 0
    x[:4] = [5, 0, -5, 0]  # weights of "high", then of "low"
    run.save_model(model, x, wanted)
    return run


def test_new_rows_of_a_table(of_table: RunFolder, tmp_path: Path) -> None:
    """Columns are matched by name, extra columns are ignored, and missing cells are tolerated."""
    new = tmp_path / "new.csv"
    new.write_text("name,age,Pressure\n=1+1,3,2.5\nAnn,,38\n")
    answers = result("predict", of_table.path, new, "--out", tmp_path / "answers.csv")["answers"]
    assert [answer["class"] for answer in answers] == ["low", "high"]
    with (tmp_path / "answers.csv").open(newline="") as file:
        assert [row["class"] for row in csv.DictReader(file)] == ["low", "high"]
    trained = open_model(of_table.path)
    with pytest.warns(DataWarning, match="age: missing"):
        assert trained.predict([[2.5, 3], [38, np.nan]])[0] == ["low", "high"] == trained.predict(new)[0]
    assert trained.predict([38, 3])[0] == ["high"]


def test_rows_unlike_the_training_data_are_counted_and_marked(of_table: RunFolder, tmp_path: Path) -> None:
    new, out = tmp_path / "new.csv", tmp_path / "answers.csv"
    new.write_text("pressure,age\n3,20\nabout 30,20\n30000,20\n")
    marks = [[], ["pressure: not a number"], ["pressure: far out of range"]]
    found = result("predict", of_table.path, new, "--out", out)
    assert [answer["problems"] for answer in found["answers"]] == marks
    assert [(each["rows"], each["examples"]) for each in found["problems"]] == [(1, ["about 30"]), (1, ["30000"])]
    with out.open(newline="") as file:
        assert [row["problems"] for row in csv.DictReader(file)] == ["".join(mark) for mark in marks]
    lines = gossip("predict", of_table.path, new).output.splitlines()
    assert ["!" in line for line in lines[:3]] == [False, True, True] and lines[3].startswith("2 of 3 rows are unlike")
    with pytest.warns(DataWarning, match="2 of 3 rows"):
        assert open_model(of_table.path).predict(new).problems == marks
    new.write_text("pressure,age\n3,20\n45,0\n")
    assert result("predict", of_table.path, new, "--out", out)["problems"] == []
    assert out.read_text().startswith("name,class,high,low\n")


def test_a_model_of_pixels_still_gets_clipped_rows(of_table: RunFolder, tmp_path: Path) -> None:
    """Earlier versions stored table rows as pixels. Feature models have a new format, which those versions reject."""
    found, old = read(of_table.model), tmp_path / "old.safetensors"
    old.write_bytes(pack(found.layers, found.classes, found.mean, found.std, found.x / 9, columns=found.columns))
    assert b"gossip-2" in old.read_bytes() and b"gossip-3" in of_table.model.read_bytes()
    _, (at_the_end, beyond) = open_model(old).predict([[39, 3], [60, 3]])
    assert (at_the_end == beyond).all()
    _, (at_the_end, beyond) = open_model(of_table.model).predict([[39, 3], [60, 3]])
    assert beyond[1] < at_the_end[1]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ("name,age\nAnn,3\n", "no column 'pressure', from which the model learnt; it has name, age"),
        ("age,pressure\n3,much\n", "'pressure' holds words; expected numbers"),
    ],
)
def test_other_columns_are_refused(of_table: RunFolder, tmp_path: Path, rows: str, said: str) -> None:
    (tmp_path / "new.csv").write_text(rows)
    with pytest.raises(DataError, match=said):
        open_model(of_table.path).predict(tmp_path / "new.csv")
    with pytest.raises(DataError, match=r"expected \[n, 2\]: pressure, age"):
        open_model(of_table.path).predict([[1.0, 2.0, 3.0]])


def test_the_file_alone_answers_for_new_rows(
    of_table: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the run nor the prepared data is available on this machine."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "elsewhere"))
    alone = shutil.copy(of_table.model, tmp_path / "sent.safetensors")
    (tmp_path / "new.csv").write_text("age,pressure\n3,2\n3,37\n")
    answers = result("predict", alone, tmp_path / "new.csv")["answers"]
    assert [answer["class"] for answer in answers] == ["low", "high"]
    found = read(Path(alone))
    assert [name for name, _, _ in found.columns] == ["pressure", "age"] and found.label == "label"


def without_columns(run: RunFolder) -> None:
    """Write the run's model as earlier versions did."""
    found = read(run.model)
    run.model.write_bytes(pack(found.layers, found.classes, found.mean, found.std, found.x, found.spec))


def test_a_file_of_an_earlier_version(of_table: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Model files of earlier versions do not store the column names."""
    without_columns(of_table)
    (tmp_path / "new.csv").write_text("age,pressure\n3,2\n")
    assert result("predict", of_table.path, tmp_path / "new.csv")["answers"][0]["class"] == "low"
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "elsewhere"))
    outcome = gossip("predict", of_table.path, tmp_path / "new.csv")
    assert "the names of its columns are not on this machine" in str(outcome.exception)


def test_a_folder_of_pictures(tmp_path: Path) -> None:
    layers = resolve_layers(("dense classes",), (28, 28, 1), 2)
    bare = tmp_path / "shapes.safetensors"
    bare.write_bytes(pack(layers, ("bar", "ring"), (0.5,), (1,), build_model(layers, (0.5,), (1,)).init(1)))
    for number in range(3):
        (tmp_path / f"in/day {number}").mkdir(parents=True)
        shutil.copy(DIGIT, tmp_path / f"in/day {number}/=1.png")
    alone = result("predict", bare, DIGIT)
    answers = result("predict", bare, tmp_path / "in")["answers"]
    assert [answer["name"] for answer in answers] == [f"day {number}/=1.png" for number in range(3)]
    assert {answer["class"] for answer in answers} == {alone["class"]}
    (tmp_path / "empty").mkdir()
    assert "no pictures there" in str(gossip("predict", bare, tmp_path / "empty").exception)
