"""Builds a node's final result, which real and simulated nodes log in their `finished` event."""

from typing import Any

from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.ending.ending import Outcome
from gossip.swarm.protocol.node import Node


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
        **({} if node.membership.status.is_loss_finite else {"is_loss_finite": False}),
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
