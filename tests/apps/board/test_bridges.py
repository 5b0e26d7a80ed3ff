"""Tests exports to TensorBoard, MLflow and W&B with their real packages. A test is skipped without its package."""

import json
import os
import time
from pathlib import Path
from typing import Any

import pytest
from test_app import write_run

from gossip.apps.board.bridges import send
from gossip.errors import SpecError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("runs_stay_alive")]
STEPS = 10


@pytest.fixture(autouse=True)
def no_telemetry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return write_run(tmp_path / "runs", "a", *metric_events(0, STEPS))


def metric_events(first: int, end: int, node: str = "n0") -> list[dict[str, Any]]:
    return [{"event": "metrics", "node": node, "step": step, "loss": 1 / (step + 1)} for step in range(first, end)]


def append_events(run: Path, *events: dict[str, Any]) -> None:
    """Append events to the run's log, as if training had continued."""
    with (run / "events.jsonl").open("a") as file:
        for event in events:
            file.write(json.dumps({"t": time.time(), **event}, separators=(",", ":")) + "\n")


def read_tensorboard(folder: Path) -> tuple[dict[str, list[int]], dict[str, Any]]:
    """Return the exported steps by metric name, in file order, and the exported settings."""
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader
    from tensorboard.plugins.hparams.metadata import parse_session_start_info_plugin_data

    steps: dict[str, list[int]] = {}
    settings: dict[str, Any] = {}
    for path in sorted(folder.iterdir()):
        for event in EventFileLoader(str(path)).Load():
            for value in event.summary.value:
                if value.tag.startswith("_hparams_"):
                    assert not settings, "the settings must be exported only once"
                    session = parse_session_start_info_plugin_data(value.metadata.plugin_data.content)
                    settings = {name: hparam.number_value for name, hparam in session.hparams.items()}
                else:
                    steps.setdefault(value.tag, []).append(event.step)
    return steps, settings


def test_tensorboard_gets_each_point_once(run: Path, tmp_path: Path) -> None:
    """Covers exports during training, after an interrupted export, and after more nodes have joined."""
    pytest.importorskip("tensorboard")
    destination = tmp_path / "tb"
    for _ in range(2):
        assert send(run, "tensorboard", str(destination)) == f"tensorboard --logdir {destination}"
    assert read_tensorboard(destination / "a") == ({"loss": [*range(STEPS)]}, {"train.learning_rate": 0.1})
    append_events(run, *metric_events(STEPS, 2 * STEPS))
    send(run, "tensorboard", str(destination))
    *_, last = sorted((destination / "a").iterdir())
    # Truncate the last event file to simulate an interrupted export.
    last.write_bytes(last.read_bytes()[:-100])
    send(run, "tensorboard", str(destination))
    assert read_tensorboard(destination / "a")[0] == {"loss": [*range(2 * STEPS)]}
    append_events(run, *metric_events(0, 3, "n1"), *metric_events(2 * STEPS, 2 * STEPS + 1))
    send(run, "tensorboard", str(destination))
    assert read_tensorboard(destination / "a")[0] == {"loss": [*range(2 * STEPS + 1)], "loss/n1": [0, 1, 2]}
    send(run, "tensorboard", str(tmp_path / "other"))
    assert read_tensorboard(tmp_path / "other/a")[0].keys() == {"loss/n0", "loss/n1"}, "each export is complete"


def test_new_run_with_same_name_is_exported_separately(run: Path, tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    send(run, "tensorboard", str(tmp_path / "tb"))
    (run / "events.jsonl").unlink()
    append_events(run, *metric_events(0, 3))
    for _ in range(2):
        send(run, "tensorboard", str(tmp_path / "tb"))
    assert read_tensorboard(tmp_path / "tb/a")[0] == {"loss": [*range(STEPS)]}
    assert read_tensorboard(tmp_path / "tb/a-2")[0] == {"loss": [0, 1, 2]}


def test_mlflow_gets_each_point_once(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Repeated exports update the same MLflow run."""
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # the database store needs more than mlflow-skinny provides
    destination = (tmp_path / "mlruns").as_uri()
    run_id = send(run, "mlflow", destination).split()[1]
    append_events(run, *metric_events(STEPS, STEPS + 5))
    assert send(run, "mlflow", destination).split()[1] == send(run, "mlflow", destination).split()[1] == run_id
    client = mlflow.MlflowClient(destination)
    history = client.get_metric_history(run_id, "loss")
    assert sorted(metric.step for metric in history) == list(range(STEPS + 5))
    mlflow_run = client.get_run(run_id)
    assert (mlflow_run.data.params, mlflow_run.info.status) == ({"train.learning_rate": "0.1"}, "RUNNING")
    (run / "run.json").write_text(json.dumps({"result": {"outcome": "finished"}}))
    send(run, "mlflow", destination)
    assert client.get_run(run_id).info.status == "FINISHED"


def test_wandb_export_replaces_the_previous_one(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a login, the export stays in an offline folder."""
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    try:
        for _ in range(2):
            folder = Path(send(run, "wandb", str(tmp_path)).removeprefix("wandb sync "))
            assert any(path.suffix == ".wandb" for path in folder.iterdir())
    finally:
        wandb.teardown()
        os.environ.pop("WANDB_SERVICE", None)  # or later tests' programs would hide their tickets from this process
    assert list(folder.parent.glob("offline-run-*")) == [folder]


def test_export_rejects_run_without_curves(tmp_path: Path) -> None:
    run = write_run(tmp_path, "a", {"event": "started"})
    with pytest.raises(SpecError, match="no curves in it yet"):
        send(run, "tensorboard")
