"""Detects donors that have sent bad parameters.

A joining node assembles its model from the parts that several donors send. It then compares the model's loss with and
without each donor's part.
"""

import math
from collections.abc import Sequence

from gossip.swarm.protocol.interface.bookkeeping import REPORTS_FOR_MEDIAN_MIN, lower_median
from gossip.swarm.protocol.interface.events import DonorLoss, DonorsCompared

# A loss is clearly worse than a baseline if it exceeds WORSE_FACTOR * baseline + WORSE_LOSS_MARGIN. The offset matters
# when losses are small. Honest nodes of a non-IID swarm differ a lot: one node's loss can be eight times another's, and
# above that of an untrained model.
#
# Stricter values reject honest donors (analysis/bench/donor_comparison.py). These catch a model that is scaled by 10
# or more. They catch noise, zeros or flipped signs nearly always in the second half of a run, but often miss them early
# in a run. A small model is downloaded from two donors in full. If neither donor is rejected, the copy with the lower
# loss is kept, which is occasionally the bad one.
WORSE_FACTOR = 8.0
WORSE_LOSS_MARGIN = 1.0
# Replaces WORSE_FACTOR if losses are measured on the joining node's private data. On a class that the swarm has never
# seen, an honest model is confidently wrong, and its loss is about the size of its logits, roughly 20. A model scaled
# by 100 is still detected.
WORSE_FACTOR_LOCAL_DATA = 64.0
# A model is suspicious if its error rate exceeds factor * (the members' median error rate) + margin. If the members
# have an accuracy of 95 %, the threshold is an accuracy of 85 %. If they have 85 %, the threshold is 65 %. If they have
# only 50 %, no model is suspicious.
ERROR_RATE_FACTOR = 2.0
ERROR_RATE_MARGIN = 0.05


def is_clearly_worse(loss: float, baseline: float, factor: float = WORSE_FACTOR) -> bool:
    """Return whether `loss` is not finite, or exceeds factor * baseline + WORSE_LOSS_MARGIN for a finite baseline."""
    return not math.isfinite(loss) or (math.isfinite(baseline) and loss > factor * baseline + WORSE_LOSS_MARGIN)


def distrusted_donors(comparison: DonorsCompared) -> list[bytes]:
    """Return the donors to distrust: none, one or all.

    A donor is distrusted if the model is clearly better without its part. If that holds for several donors, only the
    donor whose removal helps most is returned. All donors are distrusted if each donor's part leaves the model clearly
    worse than an untrained model.
    """
    untrained_loss = comparison.untrained
    factor = WORSE_FACTOR
    min_baseline = 0.0
    if comparison.uses_local_data:
        # An honest part that was trained on other classes can raise the loss on our private data, so be more tolerant.
        factor = WORSE_FACTOR_LOCAL_DATA
        min_baseline = untrained_loss
    suspects = [
        entry
        for entry in comparison.losses
        if is_clearly_worse(entry.loss, max(entry.loss_without, min_baseline), factor)
    ]
    if suspects:
        return [min(suspects, key=_loss_without).peer]
    if all(is_clearly_worse(entry.loss, untrained_loss, factor) for entry in comparison.losses):
        return [entry.peer for entry in comparison.losses]
    return []


def find_suspicious_donor(comparison: DonorsCompared, accuracies: Sequence[float]) -> bytes | None:
    """Find a suspicious donor if the downloaded model is far less accurate than the members' reported accuracies.

    This catches cases that `distrusted_donors` misses, such as two bad donors that mask each other. It is no proof,
    since an honest donor may lag behind.

    Args:
        comparison: The evaluation of the downloaded model.
        accuracies: The members' reported accuracies, with -1 for unknown.
            At least REPORTS_FOR_MEDIAN_MIN values must be known.

    Returns:
        The donor whose removal gives the lowest loss, or None if the model is not suspicious.
    """
    known_accuracies = [accuracy for accuracy in accuracies if accuracy >= 0.0]
    if comparison.accuracy < 0.0 or len(known_accuracies) < REPORTS_FOR_MEDIAN_MIN:
        return None
    median_error_rate = 1.0 - lower_median(known_accuracies)
    is_far_worse = 1.0 - comparison.accuracy > ERROR_RATE_FACTOR * median_error_rate + ERROR_RATE_MARGIN
    return min(comparison.losses, key=_loss_without).peer if is_far_worse else None


def _loss_without(entry: DonorLoss) -> float:
    return entry.loss_without if math.isfinite(entry.loss_without) else math.inf
