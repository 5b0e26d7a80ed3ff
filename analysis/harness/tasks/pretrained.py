"""Trains a head on a pretrained backbone with Caltech-101, on one node and in simulated swarms: `run.py photos`."""

import shutil
import statistics
import sys
import tempfile
from pathlib import Path

import numpy as np

import gossip
from gossip.builtin.spec.own_data import plan_preparation
from gossip.data.store import Dataset, load_dataset
from harness.tasks.photos import copy_photos, shuffled_classes, unpack_caltech

NODES = (1, 4, 10)
L2_PENALTIES = (1e-3, 1e-4, 1e-5)


def logistic_regression(data: Dataset, penalty: float, steps: int = 150) -> float:
    """Fit a logistic regression with full-batch Nesterov steps, and return its held-out accuracy."""
    train, test = (
        np.pad(features[:, 0, :, 0], ((0, 0), (0, 1)), constant_values=0.3)
        for features in (data.train_images, data.test_images)
    )
    targets = np.eye(data.train_labels.max() + 1, dtype=np.float32)[data.train_labels]
    x = previous = np.zeros((train.shape[1], targets.shape[1]), np.float32)
    for step in range(steps):
        lookahead = x + step / (step + 3) * (x - previous)
        exp_logits = np.exp(train @ lookahead)
        gradient = (
            train.T @ (exp_logits / exp_logits.sum(1, keepdims=True) - targets) / len(train) + penalty * lookahead
        )
        previous = x
        x = lookahead - min(30, targets.shape[1]) * gradient
    return float(np.mean((test @ x).argmax(1) == data.test_labels))


def measure_accuracy(data: Path, backbone: str, seed: int, folder: Path) -> dict[str, float]:
    """Compare logistic regression with swarms of several sizes, on the backbone's features of Caltech-101."""
    classes = shuffled_classes(data, seed)
    dataset = folder / "caltech"
    copy_photos(classes, slice(24), dataset / "train")
    copy_photos(classes, slice(24, None), dataset / "test")
    preparation = plan_preparation(dataset, backbone=backbone)
    prepared = preparation.run(lambda done, total: print(f"features: {done} of {total}", end="\r", file=sys.stderr))
    features = load_dataset(prepared.recipe, str(prepared.folder))
    metrics = {"logistic regression, %": 100 * max(logistic_regression(features, penalty) for penalty in L2_PENALTIES)}
    for nodes in NODES:
        changes = {"seed": seed, "data.partition": f"classes({-(-len(classes) // nodes)})" if nodes > 1 else "iid"}
        experiment = gossip.experiment(prepared.folder, changes, nodes=nodes)
        run = gossip.simulate(experiment, nodes=nodes, seed=seed, folder=folder / str(nodes))
        metrics[f"{nodes} nodes, %"] = 100 * statistics.fmean(node["accuracy"] for node in run.nodes)
        metrics[f"{nodes} nodes, most MB"] = max(node["bytes_sent"] for node in run.nodes) / 1e6
    shutil.rmtree(prepared.folder)
    return metrics


def figures(seed: int, backbone: str) -> dict[str, float]:
    """Measure one run for analysis/run.py."""
    with tempfile.TemporaryDirectory() as folder:
        return measure_accuracy(unpack_caltech(Path(folder)), backbone, seed, Path(folder))
