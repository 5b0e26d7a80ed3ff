"""Builds a node's final result, which real and simulated nodes log in their `finished` event."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from gossip.history import accuracy_note, has_model
from gossip.net.ledger import Ledger
from gossip.protocol.ending.ending import Outcome
from gossip.protocol.node import Node
from gossip.protocol.run_state.scores import Counts, Scores
from gossip.runs.class_report import class_report
from gossip.runs.own_errors import worse_class_warnings, worse_on_own

__all__ = ["accuracy_note", "has_model", "member_data_metrics", "node_result", "pooled_accuracy_fields"]


def node_result(
    name: str,
    node: Node,
    ledger: Ledger,
    *,
    outcome: str,
    why: str | None,
    steps: int,
    samples: int,
    accuracy: float,
    looked_at: int,
    longest_gap_s: float,
    failed_share: float,
) -> dict[str, Any]:
    """Return a node's result as JSON-compatible data.

    Args:
        name: The node's name.
        node: The node's protocol state.
        ledger: The node's traffic counters.
        outcome: "finished", "left" or "failed". "finished" becomes "cut off" if the node has lost all connections.
        why: The reason for the outcome, if any.
        steps: The number of steps that this node took.
        samples: The number of samples that this node trained on.
        accuracy: The held-out accuracy, from 0 to 1. It is reported as None if the node has no trained model.
        looked_at: The number of held-out samples that were evaluated.
        longest_gap_s: The longest time between two training steps.
        failed_share: The fraction of recently exchanged blocks that could not be averaged.
    """
    traffic = ledger.totals()
    final_model = node.ending.outcome or Outcome()
    has_trained_model = steps > 0 or node.lifecycle.has_swarm_model
    return {
        "id": name,
        "key": node.settings.key.hex()[:8],  # the name that peers use for it
        "outcome": "cut off" if outcome == "finished" and node.membership.cut_off_from else outcome,
        "why": why,
        "cut_off_from": node.membership.cut_off_from,  # number of unreachable members; 0 if connected
        # Members with the same digest have bit-identical models. `model_note` says why a member lacks the common one.
        "model_digest": final_model.digest or None,
        "model_note": final_model.note or None,
        "steps": steps,
        "has_model": has_trained_model,
        "samples": samples,
        "swarm_samples": node.progress.samples,
        "speed_up": node.progress.speed_up.mean,  # over the fastest member alone, while this node trained
        "accuracy": accuracy if has_trained_model else None,
        "looked_at": looked_at if has_trained_model else 0,
        "bytes_sent": ledger.total_bytes("sent"),
        "bytes_received": ledger.total_bytes("received"),
        "bytes_by_kind": {
            kind: {
                direction: traffic[direction][kind].bytes if kind in traffic[direction] else 0 for direction in traffic
            }
            for kind in sorted({*traffic["sent"], *traffic["received"]})
        },
        "bytes_sent_by_peer": {peer.hex()[:8]: sent for peer, sent in ledger.sent_to().items()},
        # The bytes before ("raw") and after ("stored") lz4 compression, for each kind of message part.
        "lz4_gain_by_kind": {
            kind: {"raw": g.raw, "stored": g.stored} for kind, g in ledger.compression_sizes().items()
        },
        "exchanges": node.exchanges.completed,
        "blocks_offered": node.exchanges.blocks_offered,
        "exchanges_failed": node.exchanges.failed,
        "longest_gap_s": round(longest_gap_s, 4),
        "blocks_failed_share": round(failed_share, 4),
    }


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
