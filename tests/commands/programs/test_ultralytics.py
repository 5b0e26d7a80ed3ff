"""Tests `gossip run` with ultralytics, whose telemetry and downloads are switched off."""

import json
import os
import re
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from gossip import open_run
from tests.commands.programs.test_run import QUICK_SITE, finish

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_spec("ultralytics") is None, reason="needs ultralytics")]

EPOCHS, BATCHES, BATCH = 8, 12, 4
MODEL = {
    "nc": 3,
    "backbone": [[-1, 1, "Conv", [8, 3, 2]]] * 3,
    "head": [[[2], 1, "Detect", ["nc"]]],
}
# Records each batch. After the warm-up, the program in the folder "first" waits until the other has made a batch. From
# then on, neither gets more than two batches ahead of the other.
PROGRAM = """
import hashlib, json, sys, time
from pathlib import Path
import torch
from ultralytics import YOLO
from ultralytics.models.yolo.detect import DetectionTrainer

batches, name, options = [], Path.cwd().name, json.loads(sys.argv[1])
other = Path("../second.count" if name == "first" else "../first.count")

class Trainer(DetectionTrainer):
    has_mosaic = True

    def _setup_train(self):
        super()._setup_train()
        self.accumulate = 2  # ultralytics does not accumulate in so short a run

    def validate(self):
        metrics, fitness = super().validate()
        if "patience" in options:  # never improves
            fitness = self.best_fitness = 0.5
        return metrics, fitness

    def _close_dataloader_mosaic(self):
        self.has_mosaic = False
        super()._close_dataloader_mosaic()

    def preprocess_batch(self, batch):
        batches.append({"epoch": self.epoch, "images": batch["im_file"], "rate": self.optimizer.param_groups[0]["lr"],
                        "accumulate": self.accumulate, "mosaic": self.has_mosaic})
        if name == "second" or (name == "first" and self.epoch >= 2):
            with open(f"../{name}.count", "a") as count:
                count.write(".")
                made = count.tell()
            while not other.exists():
                time.sleep(0.02)
            deadline = time.time() + 1
            while made > other.stat().st_size + 2 and time.time() < deadline:
                time.sleep(0.02)
        if name == "crashes" and self.epoch == 3 and not self.resume:
            sys.exit(9)
        time.sleep(0.03)
        return super().preprocess_batch(batch)

def digest(file):
    tensors = torch.load(f"runs/detect/train/weights/{file}", weights_only=False)["model"].state_dict().values()
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in tensors)).hexdigest()

YOLO(options.pop("model")).train(Trainer, **options)
Path("result.json").write_text(json.dumps({"batches": batches, "last": digest("last.pt"), "best": digest("best.pt")}))
"""


def start(folder: Path, *arguments: str, **options: Any) -> subprocess.Popen[str]:
    from programs import yolo_shapes

    yolo_shapes.write_dataset(folder, BATCHES * BATCH, 4)
    (folder / "tiny.yaml").write_text(json.dumps(MODEL))
    (folder / "train.py").write_text(PROGRAM)
    options = {
        "model": "tiny.yaml", "data": "shapes.yaml", "imgsz": 64, "epochs": EPOCHS, "batch": BATCH, "nbs": 2 * BATCH,
        "warmup_epochs": 1, "close_mosaic": 2, "device": "cpu", "plots": False, "freeze": 1,
        "project": str(folder / "runs/detect"),
    } | options  # fmt: skip
    path = os.pathsep.join([str(Path(__file__).parents[3]), QUICK_SITE, *yolo_shapes.stand_ins()])
    variables = {"PYTHONPATH": path, "OMP_NUM_THREADS": "1", "TEST_USES": "matplotlib"}
    program = sys.executable, "train.py", json.dumps(options)
    return subprocess.Popen(
        [sys.executable, "-m", "gossip", "run", "--listen", "tcp://127.0.0.1:0", *arguments, "--", *program],
        cwd=folder,
        env=os.environ | yolo_shapes.offline_variables(folder) | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
    )


def result(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "result.json").read_text())


@pytest.mark.soak
def test_late_joiner_shares_the_schedule_and_saves_the_same_model(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("GOSSIP_SCALING", "none")
    process = start(tmp_path / "first")
    try:
        lines = ""
        while not (invitation := re.search(r"gossip run --join (\S+) -- ", lines)):
            line = process.stdout.readline()
            assert line, lines
            lines += line
        while not (tmp_path / "first.count").exists():
            assert process.poll() is None, process.stdout.read()
            time.sleep(0.05)
        outputs = finish(start(tmp_path / "second", "--join", invitation[1])), finish(process)
    finally:
        process.kill()
    for output in outputs:
        assert "the mean of 2 members' models" in output and "own_best.pt is this member's" in output
    first, second = result(tmp_path / "first"), result(tmp_path / "second")
    assert first["last"] == second["last"] == first["best"] == second["best"]

    shared = [batch for batch in first["batches"] if batch["epoch"] >= 2], second["batches"]
    assert second["batches"][0]["epoch"] >= 1
    assert all(len(batches) < 0.75 * (EPOCHS - 2) * BATCHES for batches in shared)
    for batches in shared:
        assert {batch["accumulate"] for batch in batches} == {2}
        assert batches[-1]["rate"] < 0.4 * batches[0]["rate"] and batches[0]["mosaic"] and not batches[-1]["mosaic"]
    # Without a shard, the first pass would have every image once. Later passes have other shards.
    images = [file for batch in second["batches"][:BATCHES] for file in batch["images"]]
    assert len(images) == BATCHES * BATCH > len(set(images))


@pytest.mark.soak
def test_member_resumes_from_its_checkpoint(tmp_path: Path) -> None:
    folder = tmp_path / "crashes"
    finish(start(folder), 9)
    finish(start(folder, model="runs/detect/train/weights/last.pt", resume=True))
    epochs = [batch["epoch"] for batch in result(folder)["batches"]]
    assert epochs[0] in (2, 3) and epochs[-1] == EPOCHS - 1 and len(epochs) < 6.5 * BATCHES


def test_early_stopping_ends_the_run_of_a_lone_member(tmp_path: Path) -> None:
    output = finish(start(tmp_path, patience=1, epochs=30))
    assert "early stopping votes to end the run" in output and "own_best.pt" not in output
    assert result(tmp_path)["batches"][-1]["epoch"] < 5
    (log,) = tmp_path.rglob("events.jsonl")
    assert "metrics/mAP50(B)" in log.read_text(encoding="utf-8") and open_run(log.parent).loss is not None


@pytest.mark.soak
def test_length_in_hours_gets_one_message(tmp_path: Path) -> None:
    output = finish(start(tmp_path, time=0.1), 1)
    assert "give epochs= instead" in output and "Traceback" not in output
