"""Tests the web dashboard's report of misclassified samples, which uses the newest model and only local data.

In a report, "is_working" means that an evaluation is pending, and "said" holds a message for the user.
"""

import json
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.apps.board import mistakes
from gossip.apps.board.mistakes import BackgroundEvaluator, mistakes_report, most_confused
from gossip.builtin.models.model import build_model
from gossip.builtin.runs.folder import create_folder, read_experiment
from gossip.builtin.runs.model_file import load_parameters, save_model
from gossip.builtin.spec import Experiment, from_table
from gossip.data.recipes import find_recipe
from gossip.node.folder import RunFolder

TIMEOUT_S = 240.0  # the evaluation has a low priority, so other tests can leave it a few per cent of a core


def make_run(experiment: Experiment, folder: Path) -> RunFolder:
    """Create a run with an untrained model."""
    run = create_folder(experiment, folder)
    recipe = experiment.recipe
    model = build_model(experiment.layers, recipe.mean, recipe.std)
    save_model(run, model, model.init(4), experiment)
    return run


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return make_run(
        from_table({"data": {"recipe": "glyphs"}, "model": {"layers": ["dense classes"]}}), tmp_path / "run"
    )


def wait_for_report(evaluator: BackgroundEvaluator, run: Path) -> dict[str, Any]:
    """Poll until the evaluation has finished, and return its report."""
    deadline = time.perf_counter() + TIMEOUT_S
    while (report := evaluator.poll(run, is_run_active=True))["is_working"]:
        assert time.perf_counter() < deadline
        time.sleep(0.05)
    return report


def test_repeated_polls_start_only_one_evaluation(run: RunFolder, tmp_path: Path) -> None:
    """A subprocess for each poll would overload the machine."""
    evaluated_runs: list[Path] = []
    may_end = threading.Event()

    def evaluate(path: Path) -> dict[str, Any]:
        evaluated_runs.append(path)
        assert may_end.wait(TIMEOUT_S)
        return {"said": path.name}

    other_run = make_run(read_experiment(run), tmp_path / "other")
    evaluator = BackgroundEvaluator(evaluate)
    for _ in range(50):
        for path in (run.path, other_run.path):
            assert evaluator.poll(path, is_run_active=True) == {"is_working": True}
    assert sum(thread.name == "examiner" for thread in threading.enumerate()) == 1
    may_end.set()
    for _ in range(2):
        assert [wait_for_report(evaluator, path)["said"] for path in (run.path, other_run.path)] == ["run", "other"]
    assert evaluated_runs == [run.path, other_run.path]


@pytest.mark.soak
def test_evaluation_runs_in_a_subprocess(run: RunFolder) -> None:
    """The first poll starts the evaluation, and later polls return its cached report."""
    evaluator = BackgroundEvaluator()
    assert evaluator.poll(run.path, is_run_active=False) == {"is_working": True}
    report = wait_for_report(evaluator, run.path)
    assert len(report["mistakes"]) == mistakes.MISTAKES_SHOWN and report["step"] is None
    assert sum(map(sum, report["confusion"])) == report["samples"] == find_recipe("glyphs").test_samples
    assert evaluator.poll(run.path, is_run_active=False) == report


def test_active_run_is_evaluated_from_newest_checkpoint(run: RunFolder) -> None:
    """Checkpoints in the node folders of `gossip train` count too. Without any, there is nothing to evaluate."""
    x = load_parameters(run.model, build_model(read_experiment(run).layers, (0.5,), (1.0,)))
    run.model.unlink()
    assert BackgroundEvaluator().poll(run.path, is_run_active=True) == {
        "is_working": False,
        "said": mistakes.NO_CHECKPOINT_MESSAGE,
    }
    assert BackgroundEvaluator().poll(run.path, is_run_active=False) == {"is_working": False, "said": ""}
    node = RunFolder(run.path / "nodes" / "n0")
    node.checkpoints.save(70, {"x": np.append(x, np.zeros(5, np.float32))}, {})
    assert mistakes_report(run.path)["step"] == 70


def test_report_does_not_download_missing_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """MNIST could be downloaded, but viewing a page must not trigger that."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "empty"))
    monkeypatch.delenv("GOSSIP_DATA", raising=False)
    run = make_run(from_table({"data": {"recipe": "mnist"}, "model": {"preset": "mlp"}}), tmp_path / "run")
    assert mistakes_report(run.path) == {"said": mistakes.NO_SAMPLES_MESSAGE}
    assert not (tmp_path / "empty").exists()


@pytest.mark.slow
def test_damaged_model_is_reported(run: RunFolder) -> None:
    run.model.write_bytes(run.model.read_bytes()[:-9])
    assert "truncated" in wait_for_report(BackgroundEvaluator(), run.path)["said"]


def test_external_job_has_no_report(tmp_path: Path) -> None:
    (tmp_path / "run.json").write_text(json.dumps({"job": {"command": "true"}}))
    assert BackgroundEvaluator().poll(tmp_path, is_run_active=True) == {"is_working": False, "said": ""}


def test_most_frequent_confusions_come_first() -> None:
    """With a hundred classes, the full confusion matrix would be unreadable."""
    confusion = np.diag(np.full(100, 50))
    confusion[3, 7] = 9
    confusion[7, 3] = 12
    assert most_confused(confusion, [f"c{number}" for number in range(100)]) == [
        ("c7", "c3", 12, 62),
        ("c3", "c7", 9, 59),
    ]
