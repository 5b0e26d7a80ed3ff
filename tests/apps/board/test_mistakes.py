"""Tests the board's report of misclassified samples, which uses the newest model and only local data."""

from __future__ import annotations

import json
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.apps.board import mistakes
from gossip.apps.board.mistakes import Examiner, examined, most_confused
from gossip.data.recipes import find_recipe
from gossip.models.model import build_model
from gossip.runs import RunFolder
from gossip.spec import Experiment, from_table

PATIENCE_S = 60.0


def run_of(experiment: Experiment, folder: Path) -> RunFolder:
    """Create a run with an untrained model."""
    run, recipe = RunFolder.create(experiment, folder), experiment.recipe
    model = build_model(experiment.layers, recipe.mean, recipe.std)
    run.save_model(model, model.init(4), experiment)
    return run


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return run_of(from_table({"data": {"recipe": "glyphs"}, "model": {"layers": ["dense classes"]}}), tmp_path / "run")


def wait_for_answer(examiner: Examiner, run: Path) -> dict[str, Any]:
    """Poll until the evaluation has finished, and return its report."""
    until = time.perf_counter() + PATIENCE_S
    while (found := examiner.poll(run, is_under_way=True))["is_working"]:
        assert time.perf_counter() < until
        time.sleep(0.05)
    return found


def test_a_model_is_examined_once_however_often_pages_ask(run: RunFolder, tmp_path: Path) -> None:
    """A subprocess for each poll would overload the machine."""
    asked: list[Path] = []
    may_end = threading.Event()

    def ask(path: Path) -> dict[str, Any]:
        asked.append(path)
        assert may_end.wait(PATIENCE_S)
        return {"said": path.name}

    other = run_of(run.experiment(), tmp_path / "other")
    examiner = Examiner(ask)
    for _ in range(50):
        for path in (run.path, other.path):
            assert examiner.poll(path, is_under_way=True) == {"is_working": True}
    assert sum(thread.name == "examiner" for thread in threading.enumerate()) == 1
    may_end.set()
    for _ in range(2):
        assert [wait_for_answer(examiner, path)["said"] for path in (run.path, other.path)] == ["run", "other"]
    assert asked == [run.path, other.path]


@pytest.mark.slow
def test_a_page_gets_its_answer_from_another_process(run: RunFolder) -> None:
    """The first poll starts the evaluation, and later polls return its cached report."""
    examiner = Examiner()
    assert examiner.poll(run.path, is_under_way=False) == {"is_working": True}
    found = wait_for_answer(examiner, run.path)
    assert len(found["mistakes"]) == mistakes.SHOWN and found["step"] is None
    assert sum(map(sum, found["confusion"])) == found["samples"] == find_recipe("glyphs").test_samples
    assert examiner.poll(run.path, is_under_way=False) == found


def test_the_newest_checkpoint_counts_while_a_run_goes_on(run: RunFolder) -> None:
    """Checkpoints in the node folders of `gossip train` count too. Without any, there is nothing to evaluate."""
    x = run.load_model(build_model(run.experiment().layers, (0.5,), (1.0,)))
    run.model.unlink()
    assert Examiner().poll(run.path, is_under_way=True) == {"is_working": False, "said": mistakes.NOT_YET}
    assert Examiner().poll(run.path, is_under_way=False) == {"is_working": False, "said": ""}
    node = RunFolder(run.path / "nodes" / "n0")
    node.checkpoints.save(70, {"x": np.append(x, np.zeros(5, np.float32))}, {})
    assert examined(run.path)["step"] == 70


def test_data_of_another_machine_are_neither_shown_nor_fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """MNIST could be downloaded, but viewing a page must not trigger that."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "empty"))
    monkeypatch.delenv("GOSSIP_DATA", raising=False)
    run = run_of(from_table({"data": {"recipe": "mnist"}, "model": {"preset": "mlp"}}), tmp_path / "run")
    assert examined(run.path) == {"said": mistakes.NOT_HERE}
    assert not (tmp_path / "empty").exists()


@pytest.mark.slow
def test_a_damaged_model_is_said_to_be_one(run: RunFolder) -> None:
    run.model.write_bytes(run.model.read_bytes()[:-9])
    assert "truncated" in wait_for_answer(Examiner(), run.path)["said"]


def test_jobs_of_other_programs_have_nothing_to_show(tmp_path: Path) -> None:
    (tmp_path / "run.json").write_text(json.dumps({"job": {"command": "true"}}))
    assert Examiner().poll(tmp_path, is_under_way=True) == {"is_working": False, "said": ""}


def test_the_most_frequent_confusions_come_first() -> None:
    """With a hundred classes, the full confusion matrix would be unreadable."""
    confusion = np.diag(np.full(100, 50))
    confusion[3, 7], confusion[7, 3] = 9, 12
    assert most_confused(confusion, [f"c{number}" for number in range(100)]) == [
        ("c7", "c3", 12, 62),
        ("c3", "c7", 9, 59),
    ]
