"""What the model still knows of a class whose only member leaves, and what keeping it costs the other classes.

    python analysis/bench/departure.py [--data table pictures] [--leaves-at 0.2 0.5] [--set pull=0.1]

Three members train in virtual time, each on its own classes. The third one has a single class, and crashes at this
share of the run. "table" is MNIST at 14 x 14 as 196 columns, "pictures" are five classes of CIFAR-10 at 16 x 16. The
figures are the first member's accuracy on the test samples of the remaining classes, and of the absent one.
"""

from __future__ import annotations

import argparse
import statistics
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.models.layers import resolve_layers
from gossip.models.model import build_model
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers
from gossip.spec.sections import TrainSpec
from gossip.training.config import RETENTION, RetentionConfig
from gossip.training.trainer import Trainer
from gossip.util.overrides import parse_overrides, with_overrides

TIME_S, SAMPLES = 40.0, 600  # the run's length, and the training samples of each class


class Task(NamedTuple):
    recipe: str
    members: tuple[tuple[int, ...], ...]  # the classes of each
    layers: tuple[str, ...]
    step_s: float


TASKS = {
    "table": Task(
        "mnist", ((0, 1, 2, 3, 4), (5, 6, 7, 8), (9,)), ("dense 64", "relu", "dense 64", "relu", "dense classes"), 0.03
    ),
    "pictures": Task(
        "cifar10-jpg",
        ((0, 6), (1, 7), (5,)),
        (
            *("conv 16 3x3 same", "batchnorm", "relu", "maxpool 2", "conv 32 3x3 same", "batchnorm", "relu"),
            *("maxpool 2", "dense 32", "relu", "dense classes"),
        ),
        0.04,
    ),
}


def halved(images: np.ndarray, labels: np.ndarray, classes: tuple[int, ...]) -> tuple[np.ndarray, np.ndarray]:
    """SAMPLES of each of these classes, at half the size."""
    picked = np.concatenate([np.flatnonzero(labels == label)[:SAMPLES] for label in classes])
    _, height, width, channels = images.shape
    blocks = images[picked].reshape(-1, height // 2, 2, width // 2, 2, channels)
    return blocks.mean((2, 4)).astype(np.uint8), labels[picked]


def play(task: Task, data: Dataset, leaves_at: float, config: RetentionConfig | None, seed: int) -> list[float]:
    """The accuracy on the remaining classes and on the absent one. config: None to retain nothing."""
    own = [
        Dataset(*halved(data.train_images, data.train_labels, each), *halved(data.test_images, data.test_labels, each))
        for each in task.members
    ]
    pixels = own[0].train_images / 255
    model = build_model(
        resolve_layers(task.layers, pixels.shape[1:], 10), pixels.mean((0, 1, 2)), pixels.std((0, 1, 2))
    )
    spec = TrainSpec(learning_rate=0.02, weight_decay=0.003)
    swarm = SimSwarm(seed, SwarmSettings(time_s=TIME_S, holds_out_own=True, every_steps=3, blocks=1.0, last_bits=8))
    swarm.is_checked = False
    trainers: dict[str, Trainer] = {}

    def workers(machine: Machine) -> InlineWorkers:
        number = int(machine.name)
        samples, every = replace(own[number], is_own=True), np.arange(len(own[number].train_labels))
        trainer = trainers[machine.name] = Trainer(spec, seed, model, samples, every, order_seed=number)
        if config is None:
            trainer.retention.retain = lambda labels, x: False
        else:
            trainer.retention.config = config
        swarm.settings = replace(swarm.settings, fragments=trainer.replica.fragments)
        return InlineWorkers(swarm.world, machine, trainer, swarm.settings.every_steps)

    for name in "012":
        swarm.add(name, () if name == "0" else ("0",), Timing(task.step_s), workers)
    if leaves_at < 1:
        swarm.run(leaves_at * TIME_S)
        swarm.kill("2")
    swarm.run(10 * TIME_S, lambda: not swarm.alive())
    first, second, absent = (model.evaluate(trainers["0"].x, d.test_images, d.test_labels).accuracy for d in own)
    return [float(np.average([first, second], weights=[len(each) for each in task.members[:2]])), absent]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--leaves-at", nargs="+", type=float, default=[0.2, 0.5, 1.0], help="1 for never")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a field of RetentionConfig")
    given = parser.parse_args()
    config = with_overrides(RETENTION, parse_overrides(given.set))
    print(f"{'data':10}{'leaves at':>10}{'retained':>10}{'remaining':>11}{'absent':>8}")
    for name in given.data:
        data = load_dataset(find_recipe(TASKS[name].recipe))
        for share in given.leaves_at:
            for each in (None, config) if share < 1 else (None,):
                runs = [play(TASKS[name], data, share, each, seed) for seed in range(1, given.seeds + 1)]
                remaining, absent = map(statistics.fmean, zip(*runs, strict=True))
                print(f"{name:10}{share:10.0%}{'yes' if each else 'no':>10}{remaining:11.1%}{absent:8.1%}", flush=True)


if __name__ == "__main__":
    main()
