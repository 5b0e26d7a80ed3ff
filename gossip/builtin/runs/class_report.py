"""Reports class imbalance, classes that are never predicted, and models that do not beat the majority baseline.

The results of single nodes, of complete runs and of `gossip eval` all include this report. "Skewed" means imbalanced.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.swarm.protocol.interface.class_balance import balanced_accuracy, is_skewed
from gossip.util.name_lists import join_first_names

# A class is reported as never predicted only if it has this many samples. With fewer, 0 correct may be chance.
CLASS_SAMPLES_MIN = 3
# A model must beat the majority baseline by this many standard errors.
STANDARD_ERRORS_MIN = 2.0
SIGNIFICANCE_LEVEL = 0.05  # false-positive rate of the test for class imbalance
# A warning lists at most this many classes.
NAMES_SHOWN = 5

Counts = Mapping[str, tuple[int, int]]
"""Maps each class name to (correctly classified held-out samples, all held-out samples)."""


def counts_of(labels: NDArray[np.uint16], predictions: NDArray[np.uint16], classes: Sequence[str]) -> Counts:
    """Count (correct, total) for each class. `labels` and `predictions` are uint16[n] indices into `classes`."""
    samples = np.bincount(labels, minlength=len(classes)).tolist()
    correct = np.bincount(labels[predictions == labels], minlength=len(classes)).tolist()
    return {name: (correct[label], samples[label]) for label, name in enumerate(classes)}


def class_report(counts: Counts) -> dict[str, Any]:
    """Return a result's keys `balanced_accuracy` and `class_report` (docs/reference/files.md), or {} without samples.

    Classes with 0 samples are named as untested. The report's `notes` are warnings for the user, if any.
    """
    tested = {name: count for name, count in counts.items() if count[1]}  # each count is (correct, samples)
    if not tested:
        return {}
    majority = max(tested, key=lambda name: tested[name][1])
    report: dict[str, Any] = {
        "is_skewed": _are_skewed([samples for _, samples in tested.values()]),
        "majority_class": majority,
        "majority_accuracy": tested[majority][1] / sum(samples for _, samples in tested.values()),
        "beats_majority": _beats_majority(list(tested.values())) if len(tested) > 1 else None,
        "never_predicted": [
            name for name, (correct, samples) in tested.items() if not correct and samples >= CLASS_SAMPLES_MIN
        ],
        "untested": [name for name in counts if name not in tested],
    }
    balanced = balanced_accuracy(tested.values())
    return {
        "balanced_accuracy": balanced,
        "class_report": report | {"notes": _build_warnings(tested, balanced, report)},
    }


def score_to_rank(result: Mapping[str, Any]) -> float:
    """Return the score for ranking nodes: balanced accuracy if classes are skewed, and accuracy otherwise."""
    return float(result["balanced_accuracy" if result.get("class_report", {}).get("is_skewed") else "accuracy"])


def class_notes(result: Mapping[str, Any]) -> list[str]:
    """Return the warnings in a result's class report, or [] if the result has no report."""
    return list(result.get("class_report", {}).get("notes", ()))


def class_lines(result: Mapping[str, Any]) -> list[str]:
    """Format the result's class warnings as lines of the run summary."""
    return [f"{'' if number else 'classes':<9}{note}" for number, note in enumerate(class_notes(result))]


def _are_skewed(samples: Sequence[int]) -> bool:
    """Return whether the held-out class counts are more imbalanced than random sampling would explain.

    Samples are held out at random, so two classes of 20 samples each may get 1 and 6 held-out samples. This is a
    binomial test of the smallest count against the largest, with Bonferroni's correction for all pairs of classes.
    """
    if not is_skewed(samples):
        return False
    trials = min(samples) + max(samples)
    log_factor = math.lgamma(trials + 1) - trials * math.log(2)
    tail = sum(math.exp(log_factor - math.lgamma(k + 1) - math.lgamma(trials - k + 1)) for k in range(min(samples) + 1))
    return tail * len(samples) * (len(samples) - 1) < SIGNIFICANCE_LEVEL


def _beats_majority(counts: Sequence[tuple[int, int]]) -> bool:
    """Return whether the accuracy or the balanced accuracy is significantly above the majority baseline's.

    One of the two metrics is enough, because a model that was trained with class weights gives up accuracy to find the
    rare classes.
    """
    variances = [correct / samples * (1 - correct / samples) for correct, samples in counts]
    sizes = [samples for _, samples in counts]
    standard_error = math.sqrt(sum(variance * size for variance, size in zip(variances, sizes, strict=True)))
    if sum(correct for correct, _ in counts) > max(sizes) + STANDARD_ERRORS_MIN * standard_error:
        return True
    standard_error = math.sqrt(sum(variance / size for variance, size in zip(variances, sizes, strict=True)))
    return sum(correct / samples for correct, samples in counts) > 1 + STANDARD_ERRORS_MIN * standard_error


def _build_warnings(tested: Counts, balanced: float, report: Mapping[str, Any]) -> list[str]:
    def describe(name: str) -> str:
        return f"{name} ({tested[name][0]:,} of {tested[name][1]:,})"

    notes = []
    baseline = f"always answering {report['majority_class']}"
    if report["is_skewed"]:
        weakest = min(tested, key=lambda name: (tested[name][0] / tested[name][1], tested[name][1]))
        notes.append(f"balanced accuracy {balanced:.1%}, the mean over the classes; the lowest is {describe(weakest)}")
    if report["beats_majority"] is False:
        notes.append(f"the model is not measurably better than {baseline} ({report['majority_accuracy']:.1%})")
    elif report["is_skewed"]:
        notes.append(
            f"the classes are skewed: {baseline} has an accuracy of {report['majority_accuracy']:.1%}, and a balanced "
            f"accuracy of {1 / len(tested):.1%}"
        )
    if missed := report["never_predicted"]:
        notes.append(f"never predicted correctly: {join_first_names([describe(name) for name in missed], NAMES_SHOWN)}")
    if report["untested"]:
        notes.append(
            f"not tested, since no held-out sample has the class: {join_first_names(report['untested'], NAMES_SHOWN)}"
        )
    return notes
