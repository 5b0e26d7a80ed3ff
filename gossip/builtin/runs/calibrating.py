"""Calibrates a run's final model (models/calibration.py), and reports its log loss and AUC."""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.calibration import Calibration, Summary, fit, pooled_auc, probability_metrics
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.class_counts import weights_for_counts
from gossip.builtin.spec.initial_model import inherited_calibration
from gossip.builtin.training.class_weights import offsets_for_held_out, weights_for
from gossip.data.arriving import ArrivingData
from gossip.data.store import Dataset, find_local_manifest
from gossip.node.evaluation import Evaluation
from gossip.swarm.protocol.exchanging.data_weight import bounded
from gossip.swarm.protocol.run_state.scores import Scores


class Calibrated(NamedTuple):
    """A calibration, and the keys "log_loss" and "auc" of a result, as far as they are known."""

    calibration: Calibration = Calibration()
    metrics: Mapping[str, float] = {}


def calibrate_alone(
    experiment: Experiment, dataset: Dataset | ArrivingData, evaluation: Evaluation, *, is_private: bool = False
) -> Calibrated:
    """Calibrate on an evaluation of the data set's first held-out samples.

    A private member's samples never count. Its model only gets the class shares of its synthetic samples.
    """
    if (logits := evaluation.logits) is None or not np.isfinite(logits).all():
        return Calibrated()
    offsets = np.zeros(logits.shape[1])
    if (weights := _class_weights(experiment, dataset)) is not None:
        offsets[: len(weights)] = -np.log(weights)
    labels = dataset.test_labels[: len(logits)]
    if is_private:
        calibration = Calibration(offsets=tuple(offsets.round(4).tolist()) if offsets.any() else ())
    elif (inherited := inherited_calibration(experiment.model, experiment.train, experiment.recipe)) is not None:
        calibration = inherited
    else:
        calibration, _ = fit([Summary.of(logits, labels, offsets, is_weighted=weights is not None)], offsets)
    return Calibrated(calibration, probability_metrics(logits, labels, calibration))


def calibrate_together(scores: Scores, classes: int) -> Calibrated:
    """Calibrate the common model on the summaries of all members that hold it, so that all get the same result."""
    summaries = list(filter(None, map(Summary.decode, scores.final_summaries())))
    if not summaries:
        return Calibrated()
    sizes = bounded([summary.samples for summary in summaries])
    summaries = [replace(summary, samples=size) for summary, size in zip(summaries, sizes, strict=True)]
    counts = {label: samples for label, (_, samples) in scores.final_counts().items()}
    calibration, log_loss = fit(summaries, offsets_for_held_out(counts, classes))
    auc = pooled_auc(summaries) if classes == 2 else None
    return Calibrated(calibration, {"log_loss": log_loss} | ({} if auc is None else {"auc": auc}))


def _class_weights(experiment: Experiment, dataset: Dataset | ArrivingData) -> NDArray[np.float64] | None:
    """Return the weights of the training samples. `dataset` may lack those, or hold a private member's real ones."""
    choice = experiment.train.class_weights
    if choice == "none" or (choice == "auto" and not experiment.recipe.is_own):
        return None
    if (manifest := find_local_manifest(experiment.recipe, experiment.node.data_dir)) is not None:
        return weights_for_counts(choice, np.array(manifest.counts["train"]))
    return weights_for(choice, dataset) if len(dataset.train_labels) else None
