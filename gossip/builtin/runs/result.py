"""Builds the result of a multi-node run: its metrics, its averaged model, and a single-node baseline.

Survivors are the nodes that were still running at the end.
"""

import math
import statistics
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from gossip.builtin.models.interface import FlatModel, evaluate_with_logits
from gossip.builtin.models.model import Model
from gossip.builtin.runs.calibrating import calibrate_alone
from gossip.builtin.runs.class_report import Counts, class_report, counts_of
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.spec import Experiment
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.errors import GossipError
from gossip.node.folder import RunFolder
from gossip.node.history import COMPLETED, NodeHistory
from gossip.platforms.limits import available_cores
from gossip.swarm.protocol.interface.class_balance import balanced_accuracy

# Traffic is reported by message kind. This kind is used for nodes that ended without reporting such a breakdown.
UNKNOWN_KIND = "unsorted"

# Models count as diverged if their average is this much less accurate than the worst of them. After the nodes have
# averaged their models at the end of a run, the accuracies are normally within one percentage point.
DIVERGED_ACCURACY_GAP = 0.05


def training_start_time(histories: Sequence[NodeHistory]) -> float:
    """Return when the first node began to train, or when the first node started if none trained."""
    return min(
        (history.joined_at for history in histories if history.joined_at is not None),
        default=min(history.began_at for history in histories),
    )


def format_start_time(histories: Sequence[NodeHistory]) -> str:
    """Format the start of training as local time."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(training_start_time(histories)))


def aggregate_results(
    name: str, run: RunFolder, histories: Sequence[NodeHistory], survivors: Sequence[NodeHistory]
) -> dict[str, Any]:
    """Aggregate the nodes' metrics, and write the per-node metrics to run.json.

    Raises GossipError if no node finished.
    """
    started_at = training_start_time(histories)
    nodes = [_node_result(history, started_at) for history in histories]
    run.note(nodes=nodes)
    if not survivors:
        node_outcomes = "; ".join(
            f"{history.name} {history.end}{f': {history.why}' if history.why else ''}" for history in histories
        )
        raise GossipError(f"no node finished the run ({node_outcomes}); more in {run.path}")
    digests = {(history.result or {}).get("model_digest") for history in survivors}
    accuracies = [history.metrics["accuracy"] for history in survivors if "accuracy" in history.metrics]
    return {
        "name": name,
        "run": str(run.path),
        "accuracy_mean": statistics.fmean(accuracies) if accuracies else None,
        "accuracy_min": min(accuracies, default=None),
        "accuracy_of_mean_model": None,
        "seconds": round(max(history.ended_at or 0.0 for history in survivors) - started_at, 2),
        "samples": sum(node["samples"] for node in nodes),
        "speed_up": _speed_up(survivors),
        "survivors": [history.name for history in survivors],
        # Nodes that were killed on purpose do not count as failed.
        "failed": [history.name for history in histories if history.end == "failed"],
        # The survivors that had lost all connections by the end.
        "cut_off": [history.name for history in survivors if history.metrics.get("cut_off_from")],
        "model_digest": digests.pop() if len(digests) == 1 else None,  # of the model that all survivors hold
        "nodes": nodes,
        "bytes_by_kind": _bytes_by_kind(histories),
        "lz4_gain_by_kind": _compression_by_kind(histories),
    }


def mean_model(
    experiment: Experiment,
    run: RunFolder,
    models: Sequence[np.ndarray],
    model: FlatModel,
    dataset: Dataset,
    is_private: bool = False,
) -> dict[str, Any]:
    """Save the mean of the survivors' `models`, each float32[dim]. Return its held-out metrics and `class_report`."""
    accuracy, report = _save_calibrated(experiment, run, _mean(models), model, dataset, is_private)
    return {"accuracy_of_mean_model": accuracy, **report}


def _save_calibrated(
    experiment: Experiment, run: RunFolder, x: np.ndarray, model: FlatModel, dataset: Dataset, is_private: bool = False
) -> tuple[float, dict[str, Any]]:
    """Save a model, and return its accuracy and its further keys of the result."""
    evaluation = evaluate_with_logits(model, x, dataset.test_images, dataset.test_labels)
    calibration, metrics = calibrate_alone(experiment, dataset, evaluation, is_private=is_private)
    if isinstance(model, Model):
        save_model(run, model, x, experiment, calibration)
    counts = counts_of(dataset.test_labels, evaluation.predictions, experiment.recipe.classes)
    return evaluation.accuracy, {**metrics, **class_report(counts)}


def save_best_if_diverged(
    result: dict[str, Any],
    experiment: Experiment,
    run: RunFolder,
    models: Mapping[str, np.ndarray],
    model: FlatModel,
    dataset: Dataset,
) -> dict[str, Any]:
    """Save the best node's model instead of the average, if the average is much worse than every node's model.

    Models that diverged, as during a network partition, may each be good while their average is at chance level. With
    skewed classes, models are compared by balanced accuracy. `result` must have the keys from `mean_model`, and
    `models` maps node names to float32[dim].

    Returns:
        The fields to add to the result; {} if the average is kept.
    """
    accuracies = {node["id"]: node["accuracy"] for node in result["nodes"] if node["id"] in models}
    if None in accuracies.values():
        return {}
    scores = accuracies
    mean_model_score = result["accuracy_of_mean_model"]
    if result.get("class_report", {}).get("is_skewed"):
        scores = {
            name: balanced_accuracy(_counts(experiment, models[name], model, dataset).values()) for name in accuracies
        }
        mean_model_score = result["balanced_accuracy"]
    if mean_model_score >= min(scores.values()) - DIVERGED_ACCURACY_GAP:
        return {}
    best = max(scores, key=scores.__getitem__)
    _, report = _save_calibrated(experiment, run, models[best], model, dataset)
    return {"saved_instead": {"node": best, "accuracy": accuracies[best]}, **report}


def _counts(experiment: Experiment, x: np.ndarray, model: FlatModel, dataset: Dataset) -> Counts:
    predictions = model.evaluate(x, dataset.test_images, dataset.test_labels).predictions
    return counts_of(dataset.test_labels, predictions, experiment.recipe.classes)


def _mean(models: Sequence[np.ndarray]) -> np.ndarray:
    """Return the mean of float32[dim] vectors, summed in float64."""
    return np.asarray(np.mean(list(models), axis=0, dtype=np.float64), np.float32)


def _speed_up(survivors: Sequence[NodeHistory]) -> float | None:
    """Return the speed-up over one machine, as seen by the survivor that has trained for longest."""
    first = min(survivors, key=lambda history: math.inf if history.joined_at is None else history.joined_at)
    return (first.result or {}).get("speed_up")


def _node_result(history: NodeHistory, started_at: float) -> dict[str, Any]:
    """Return one node's entry in the result. Times are seconds since the first node began to train."""
    metrics = history.metrics
    ended_early = history.end not in COMPLETED and history.ended_at is not None
    return {
        "id": history.name,
        "shard": history.shard,
        "end": history.end,
        "why": history.why,
        "cut_off_from": metrics.get("cut_off_from", 0),  # number of unreachable members; 0 if connected
        "steps": metrics.get("step", 0),
        "samples": metrics.get("samples", 0),
        "accuracy": metrics.get("accuracy"),
        "model_digest": (history.result or {}).get("model_digest"),
        "bytes_sent": metrics.get("bytes_sent", 0),
        "bytes_received": metrics.get("bytes_received", 0),
        "exchanges": metrics.get("exchanges", 0),
        "exchanges_failed": metrics.get("exchanges_failed", 0),
        "longest_gap_s": metrics.get("longest_gap_s", 0.0),
        "joined_at": round(history.joined_at - started_at, 3) if history.joined_at is not None else None,
        # When the node ended, if it did not complete the run.
        "left": round(history.ended_at - started_at, 3) if ended_early and history.ended_at else None,
    }


def _bytes_by_kind(histories: Sequence[NodeHistory]) -> dict[str, dict[str, int]]:
    """Sum the traffic by message kind. Killed nodes report no kinds, so their bytes count as UNKNOWN_KIND."""
    totals: dict[str, Counter[str]] = {}
    for history in histories:
        unsorted = {direction: history.metrics.get(f"bytes_{direction}", 0) for direction in ("sent", "received")}
        by_kind = history.result["bytes_by_kind"] if history.result else {UNKNOWN_KIND: unsorted}
        for kind, by_direction in by_kind.items():
            totals.setdefault(kind, Counter()).update(by_direction)
    return {kind: dict(count) for kind, count in sorted(totals.items())}


def _compression_by_kind(histories: Sequence[NodeHistory]) -> dict[str, dict[str, float]]:
    """Return lz4's compression of each kind of message part: bytes before and after, and their ratio."""
    raw: Counter[str] = Counter()
    stored: Counter[str] = Counter()
    for history in histories:
        for kind, gain in (history.result or {}).get("lz4_gain_by_kind", {}).items():
            raw[kind] += gain["raw"]
            stored[kind] += gain["stored"]
    return {
        kind: {"raw": raw[kind], "stored": stored[kind], "ratio": round(raw[kind] / max(1, stored[kind]), 3)}
        for kind in sorted(raw)
    }


# -- Baseline without exchanges --------------------------------------------------------------------


def accuracy_alone(
    experiment: Experiment, dataset: Dataset, survivors: Sequence[NodeHistory], steps_max: int
) -> dict[str, Any]:
    """Measure the baseline: the held-out accuracy of a model that is trained on only one survivor's shard.

    Each shard is trained for as many steps as its node took, but at most `steps_max`. A limit of 0 skips the baseline.
    Shards are trained in parallel, on as many threads as there are cores.
    """
    node_steps = {
        history.shard: history.result["steps"] for history in survivors if history.result and history.result["steps"]
    }
    steps = {shard: min(count, steps_max) for shard, count in node_steps.items()} if steps_max else {}
    with ThreadPoolExecutor(available_cores()) as pool:  # kernels release the GIL
        futures = {shard: pool.submit(train_alone, experiment, dataset, shard, n) for shard, n in steps.items()}
        accuracy_by_shard = {shard: future.result() for shard, future in futures.items()}
    return {
        "accuracy_alone_max": max(accuracy_by_shard.values(), default=None),
        "accuracy_alone": {str(shard): accuracy for shard, accuracy in sorted(accuracy_by_shard.items())},
        "alone_steps": max(steps.values(), default=0),
    }


def train_alone(experiment: Experiment, dataset: Dataset, shard: int, steps: int) -> float:
    """Train on one shard for `steps` steps with a full learning rate schedule, and return the held-out accuracy."""
    indices = experiment.indices_of(shard, dataset.train_labels)
    model = build_experiment_model(experiment)
    trainer = Trainer(experiment.train, experiment.seed, model, dataset, indices, order_seed=shard)
    for step in range(steps):
        trainer.progress = step / steps  # the position in the learning rate schedule
        trainer.step()
    return model.evaluate(trainer.x, dataset.test_images, dataset.test_labels).accuracy
