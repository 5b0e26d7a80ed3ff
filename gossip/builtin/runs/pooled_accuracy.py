"""Builds the accuracy fields of a node's result, for a swarm whose members each hold out samples of their own."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from gossip.builtin.runs.class_report import class_report
from gossip.builtin.runs.own_errors import worse_class_warnings, worse_on_own
from gossip.swarm.protocol.run_state.scores import Counts, Scores


def pooled_accuracy_fields(
    counts: Mapping[int, tuple[int, int]], classes: Sequence[str], own_accuracy: float
) -> dict[str, Any]:
    """Return the accuracy fields of a result, pooled over the held-out samples of all members.

    Args:
        counts: Maps each class index to (correct, total), summed over all members.
        classes: The class names.
        own_accuracy: The accuracy on this member's held-out samples.
    """
    samples = sum(total for _, total in counts.values())
    return {
        "accuracy": sum(correct for correct, _ in counts.values()) / samples,
        "looked_at": samples,
        "own_accuracy": own_accuracy,
        "by_class": {
            classes[label]: {"right": correct, "samples": total}
            for label, (correct, total) in counts.items()
            if label < len(classes)
        },
        **class_report({classes[label]: count for label, count in counts.items() if label < len(classes)}),
    }


def member_data_metrics(
    scores: Scores,
    classes: Sequence[str],
    own_accuracy: float,
    local_classes: Collection[int],
    withheld_counts: Counts | None = None,
) -> dict[str, Any]:
    """Return the accuracy fields for a swarm whose members have their own data.

    Args:
        scores: The members' evaluation counts.
        classes: The class names.
        own_accuracy: The accuracy on this member's held-out samples.
        local_classes: The classes that occur in this member's held-out samples.
        withheld_counts: This member's counts, if it withheld them for privacy.

    Returns:
        The fields of `pooled_accuracy_fields` if the averaged model was evaluated, and always these:

        - "accuracy_of": "common_model", or "own_copy" if this member missed the final evaluation.
        - "untested": For each class that was not fully evaluated, the number of samples that were left out ("samples"),
          how many of these a member's local model got right at its last evaluation ("last_right"), and whether any
          other samples of the class were evaluated ("in_part").
        - "worse_on_own": The classes with far lower accuracy on this member's samples than on the others'.
    """
    counts = scores.final_counts(withheld_counts)
    missing = scores.missing()
    tested = counts or local_classes
    untested = {}
    for label, name in enumerate(classes):
        correct, samples = missing.get(label, (0, 0))
        if samples or label not in tested:
            untested[name] = {"samples": samples, "last_right": correct, "in_part": label in tested}
    fields = pooled_accuracy_fields(counts, classes, own_accuracy) if counts else {}
    worse_classes = worse_on_own(withheld_counts or scores.own_counts(), counts, classes) if counts else {}
    if worse_classes:
        fields["class_report"]["notes"] += worse_class_warnings(worse_classes)
    return fields | {
        "accuracy_of": "common_model" if counts else "own_copy",
        "untested": untested,
        "worse_on_own": worse_classes,
    }
