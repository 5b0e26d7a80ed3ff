"""Finds the classes for which the averaged model is much less accurate on one member's data than on the others'.

A member with few samples barely affects the overall accuracy, so it would otherwise not notice a problem such as
swapped labels.
"""

import math
from collections.abc import Sequence

from gossip.builtin.runs.class_report import NAMES_SHOWN
from gossip.swarm.protocol.run_state.scores import Counts
from gossip.util.name_lists import join_first_names

ACCURACY_GAP_MIN = 0.3  # minimum accuracy gap to report; smaller gaps are normal, because members' data differ
FALSE_POSITIVE_RATE = 0.001  # false-positive rate per member, over all of its classes

WorseClasses = dict[str, dict[str, int]]
"""Maps a class name to this member's counts ("right", "samples") and the other members' ("others_right", ...)."""


def worse_on_own(local: Counts, pooled: Counts, classes: Sequence[str]) -> WorseClasses:
    """Return the classes whose local accuracy is significantly lower, by at least ACCURACY_GAP_MIN.

    `local` holds this member's counts, and `pooled` holds the counts of all members, including this member. Both map a
    class index to (correct, total). Classes that no other member has evaluated are skipped.
    """
    shared_labels = [label for label in local if label < len(classes) and pooled[label][1] > local[label][1]]
    worse_classes = {}
    for label in shared_labels:
        correct, samples = local[label]
        others_correct, others_samples = pooled[label][0] - correct, pooled[label][1] - samples
        has_large_gap = others_correct / others_samples - correct / samples >= ACCURACY_GAP_MIN
        if has_large_gap and _p_value(correct, samples, *pooled[label]) < FALSE_POSITIVE_RATE / len(shared_labels):
            counts = {
                "right": correct,
                "samples": samples,
                "others_right": others_correct,
                "others_samples": others_samples,
            }
            worse_classes[classes[label]] = counts
    return worse_classes


def worse_class_warnings(worse_classes: WorseClasses) -> list[str]:
    """Return warnings for the user about the classes in `worse_classes`."""
    if not worse_classes:
        return []
    descriptions = [
        f"{name} ({counts['right']:,} of {counts['samples']:,} right, against {counts['others_right']:,} of "
        f"{counts['others_samples']:,})"
        for name, counts in worse_classes.items()
    ]
    return [
        "the model does far worse on your samples than on the other members': "
        f"{join_first_names(descriptions, NAMES_SHOWN)}",
        "  check whether your labels are swapped or mean something else, and whether your data have other units or "
        "come from another kind of source",
    ]


def _p_value(correct: int, samples: int, all_correct: int, all_samples: int) -> float:
    """Return the p-value of getting at most `correct` of `samples` right, by Fisher's one-sided exact test."""
    wrong = all_samples - all_correct
    log_combinations = _log_choose(all_samples, samples)
    return sum(
        math.exp(_log_choose(all_correct, count) + _log_choose(wrong, samples - count) - log_combinations)
        for count in range(max(0, samples - wrong), correct + 1)
    )


def _log_choose(total: int, count: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(count + 1) - math.lgamma(total - count + 1)
