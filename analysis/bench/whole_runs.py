"""Whole runs as people start them, for health.py: swarms with non-IID data, newcomers, restarts, users' own data.

Each function plays one run in a folder and returns it. Simulated ones take some seconds of one core; the others start
real processes.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageDraw

import gossip
from gossip.data.store import Dataset
from gossip.observe import read_events
from gossip.sim.workloads import Training
from gossip.training.trainer import Trainer

CHECKOUT = Path(__file__).parents[2]
STEP_S = 0.02  # so that a run takes longer than nodes need to meet
PARTITIONS = (
    (4, "iid", "lan"), (2, "classes(5)", "lan"), (10, "classes(1)", "lan"), (5, "classes(2)", "home"),
    (4, "classes(3)", "lan"), (10, "classes(3)", "home"), (6, "dirichlet(0.1)", "lan"), (8, "dirichlet(0.3)", "home"),
)  # fmt: skip
SHIPPED = {
    "mnist-mlp": 300_000, "mnist-lenet": 150_000, "two-machines": 150_000, "cifar10": 60_000,
    "cifar10-resnet20": 10_000,
}  # fmt: skip
FAULTY = "n2"  # the node with the fault, of four

Play = Callable[[Path], Path]


def findings(run: Path) -> list[tuple[str, str]]:
    """(node, kind) of each."""
    return [(event["node"], event["kind"]) for event in read_events(run / "events.jsonl", names=("finding",))]


def table(partition: str, nodes: int, samples: int = 200_000) -> dict[str, Any]:
    return {
        "name": "swarm",
        "data": {"recipe": "mnist", "partition": partition, "shards": nodes},
        "model": {"preset": "mlp"},
        "train": {"samples": samples, "learning_rate": 0.05},
    }


def swarm(nodes: int, partition: str, preset: str, **figures: Any) -> Play:
    def play(folder: Path) -> Path:
        run = folder / "swarm"
        figures.setdefault("step_s", STEP_S)
        gossip.simulate(table(partition, nodes), nodes=nodes, preset=preset, folder=run, **figures)
        return run

    return play


def shipped(name: str, samples: int) -> Play:
    def play(folder: Path) -> Path:
        gossip.simulate(name, {"train.samples": samples}, nodes=4, step_s=STEP_S, folder=folder / name)
        return folder / name

    return play


def fine_tuning(folder: Path) -> Path:
    """From a model that reads digits already."""
    first, changes = folder / "first", table("iid", 4)
    gossip.simulate(changes, nodes=4, step_s=STEP_S, folder=first)
    changes["model"]["init"] = str(first / "model.safetensors")
    changes["train"] |= {"learning_rate": 0.01}
    gossip.simulate(changes, nodes=4, step_s=STEP_S, folder=folder / "second")
    return folder / "second"


def command(*words: str | Path) -> None:
    subprocess.run([sys.executable, "-m", "gossip", *map(str, words)], check=True, capture_output=True, timeout=900)


def demo(folder: Path) -> Path:
    command("demo", "--run-dir", folder / "demo")
    return folder / "demo"


def restarted(folder: Path) -> Path:
    """Stopped after a third of its run, and started again from its folder."""
    run, spec = folder / "alone", folder / "alone.toml"
    spec.write_text(
        'name = "alone"\n[data]\nrecipe = "glyphs"\n[model]\npreset = "lenet"\n'
        "[train]\nsamples = 300_000\nlearning_rate = 0.03\n"
    )
    words = [sys.executable, "-m", "gossip", "node", "--listen", "tcp://127.0.0.1:0", "--run-dir", str(run)]
    with subprocess.Popen([*words, str(spec)], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if "accuracy" in line:
                process.terminate()
                break
        process.communicate()
    subprocess.run(words, check=True, capture_output=True, timeout=600)
    return run


def own_pictures(folder: Path) -> Path:
    """Sixty small drawings of each of three kinds, so that a model soon knows them by heart."""
    draw = random.Random(1)
    for kind in ("ring", "box", "line"):
        (folder / "drawings" / kind).mkdir(parents=True)
        for number in range(60):
            image = Image.new("RGB", (48, 48), "white")
            x, y, r = draw.randint(18, 30), draw.randint(18, 30), draw.randint(6, 16)
            pen, corners = ImageDraw.Draw(image), (x - r, y - r, x + r, y + r)
            if kind == "line":
                pen.line(corners, "navy", 4)
            else:
                (pen.ellipse if kind == "ring" else pen.rectangle)(corners, outline="navy", width=4)
            image.save(folder / "drawings" / kind / f"{number}.png")
    gossip.train(folder / "drawings", nodes=2, folder=folder / "pictures")
    return folder / "pictures"


def own_table(folder: Path) -> Path:
    """A diagnosis that two of four columns say something about, never for certain."""
    draw = random.Random(1)
    rows = ["pressure,age,weight,pulse,diagnosis"]
    for number in range(600):
        sick = number % 2
        values = draw.gauss(120 + 20 * sick, 15), draw.randint(20, 80), draw.gauss(75, 12), draw.gauss(70 + 8 * sick, 9)
        rows.append(",".join(f"{value:.0f}" for value in values) + (",sick" if sick else ",healthy"))
    (folder / "patients.csv").write_text("\n".join(rows) + "\n")
    gossip.train(folder / "patients.csv", nodes=2, folder=folder / "table")
    return folder / "table"


def pytorch_loop(folder: Path) -> Path:
    """A user's own loop as a job of the queue, which reads what it prints."""
    variables = os.environ | {"GOSSIP_QUEUE": str(folder / "queue")}
    words = [sys.executable, str(CHECKOUT / "examples" / "digits.py"), "--steps", "1500"]
    for queued in (["add", "--name", "loop", "--", *words], ["run"]):
        subprocess.run(
            [sys.executable, "-m", "gossip", "queue", *queued], cwd=folder, env=variables, check=True, timeout=900
        )
    return folder / "runs" / "loop"


IN_OTHER_PROCESSES = (demo, restarted, own_pictures, own_table, pytorch_loop)
HEALTHY: dict[str, Play] = {
    **{f"{nodes} nodes, {part}, {preset}": swarm(nodes, part, preset) for nodes, part, preset in PARTITIONS},
    "nodes come, go and return": swarm(8, "classes(3)", "lan", churn_per_min=1, step_s=0.05),
    "nodes tenfold apart in speed": swarm(6, "dirichlet(0.3)", "lan", speed_spread=10),
    **{f"shipped {name}": shipped(name, samples) for name, samples in SHIPPED.items()},
    "fine-tuning": fine_tuning,
    "gossip demo": demo,
    "a node stopped and started again": restarted,
    "own pictures": own_pictures,
    "own table": own_table,
    **({"a PyTorch loop": pytorch_loop} if find_spec("torch") else {}),
}


def with_faulty_node(change: Callable[[Dataset], Dataset]) -> Play:
    """Four nodes with the same kinds of data, one of which trains on changed samples."""

    def play(folder: Path) -> Path:
        made = Training._trainer

        def changed(self: Training, shard: int, order_seed: int, dataset: Dataset) -> Trainer:
            is_faulty = len(self._trainers) == int(FAULTY[1:])
            return made(self, shard, order_seed, change(dataset) if is_faulty else dataset)

        Training._trainer = changed  # type: ignore[method-assign]
        try:
            return swarm(4, "iid", "lan")(folder)
        finally:
            Training._trainer = made  # type: ignore[method-assign]

    return play


def shuffled_labels(data: Dataset) -> Dataset:
    labels = np.random.default_rng(1).permutation(data.train_labels)
    return Dataset(data.train_images, labels, data.test_images, data.test_labels)


def noise(data: Dataset) -> Dataset:
    images = np.random.default_rng(1).integers(0, 255, data.train_images.shape, np.uint8)
    return Dataset(images, data.train_labels, data.test_images, data.test_labels)


FAULTY_NODES = {
    "one node's labels shuffled": with_faulty_node(shuffled_labels),
    "one node's samples are noise": with_faulty_node(noise),
}
