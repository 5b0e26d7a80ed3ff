"""Decides which donors' fragments to discard, from the downloaded model's loss with and without each donor's part."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gossip.protocol.interface.events import DonorLoss, DonorsCompared
from gossip.protocol.run_state.clock import MAJORITY
from gossip.protocol.run_state.contributions import lower_median

# A loss is clearly worse than a baseline if it exceeds WORSE_FACTOR * baseline + WORSE_LOSS. The offset matters when
# losses are small. Honest nodes of a non-IID swarm differ a lot: with three classes each, one had a loss of 4.28 and
# another of 0.54, where an untrained model had 2.4.
#
# Measured by analysis/donor_comparison.py, on 380 honest joins, half of them in the first fifth of a run. These values
# rejected no honest donor; (8, 0.5) did so in 2 joins, (4, 1) in 5, and (2, 0.2) in 60. A model scaled by 10 or
# 1000 was caught in 380 of 380 cases. Noise, zeros or flipped signs were caught in 450 of 760, and in 236 of 248 in the
# second half of a run. If no donor is rejected, a small model keeps the copy with the lower loss, which was the bad
# copy in 23 cases.
WORSE_FACTOR = 8.0
WORSE_LOSS = 1.0
# The factor for losses on the newcomer's own data. On a class that the swarm never saw, an honest model is confidently
# wrong: its loss is the size of its logits, about 20. A model scaled by 100 is still detected.
WORSE_FACTOR_OWN = 64.0
# A model is suspicious if its error rate exceeds factor * (the members' median error rate) + margin. That means an
# accuracy below 85 % where members have 95 %, below 65 % where they have 85 %, and never while they have 50 %.
MORE_ERRORS = 2.0, 0.05  # factor, margin


def is_clearly_worse(loss: float, baseline: float, factor: float = WORSE_FACTOR) -> bool:
    """Return whether `loss` is not finite, or exceeds factor * baseline + WORSE_LOSS for a finite baseline."""
    return not math.isfinite(loss) or (math.isfinite(baseline) and loss > factor * baseline + WORSE_LOSS)


def distrusted_donors(comparison: DonorsCompared) -> list[bytes]:
    """Return the donors to distrust: none, one or all.

    A donor is distrusted if the model is clearly better without its part. Of several such donors, only the one whose
    removal helps most is returned. All are distrusted if every donor's part leaves the model clearly worse than an
    untrained one.
    """
    untrained = comparison.untrained
    factor = WORSE_FACTOR
    floor = 0.0
    if comparison.uses_local_data:
        # Removing a part that has learnt other classes may lower the loss on our own data by chance.
        factor = WORSE_FACTOR_OWN
        floor = untrained
    suspects = [
        entry for entry in comparison.losses if is_clearly_worse(entry.loss, max(entry.loss_without, floor), factor)
    ]
    if suspects:
        return [min(suspects, key=_loss_without).peer]
    if all(is_clearly_worse(entry.loss, untrained, factor) for entry in comparison.losses):
        return [entry.peer for entry in comparison.losses]
    return []


def find_suspicious_donor(comparison: DonorsCompared, accuracies: Sequence[float]) -> bytes | None:
    """Find a suspicious donor if the downloaded model is far less accurate than the members report for theirs.

    This catches cases that `distrusted_donors` misses, such as two bad donors that mask each other. It is no proof,
    since an honest donor may lag behind.

    Args:
        comparison: The evaluation of the downloaded model.
        accuracies: The members' reported accuracies, -1 where unknown. At least MAJORITY must be known.

    Returns:
        The donor whose removal gives the lowest loss, or None if the model is not suspicious.
    """
    known_accuracies = [accuracy for accuracy in accuracies if accuracy >= 0.0]
    if comparison.accuracy < 0.0 or len(known_accuracies) < MAJORITY:
        return None
    factor, margin = MORE_ERRORS
    is_far_worse = 1.0 - comparison.accuracy > factor * (1.0 - lower_median(known_accuracies)) + margin
    return min(comparison.losses, key=_loss_without).peer if is_far_worse else None


def _loss_without(entry: DonorLoss) -> float:
    return entry.loss_without if math.isfinite(entry.loss_without) else math.inf
