"""Decides which donors' fragments to discard, from a state's loss with and without each donor's part."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gossip.protocol.interface.events import DonorLoss, DonorsCompared
from gossip.protocol.run_state.clock import MAJORITY
from gossip.protocol.run_state.contributions import lower_median

# A loss is clearly worse than another if it is above WORSE_FACTOR times that one plus WORSE_LOSS, which matters where
# losses are small. Honest nodes of a non-IID swarm differ a lot: with three classes each, one had a loss of 4.28 and
# another of 0.54, where an untrained model had 2.4.
#
# Measured by analysis/donor_comparison.py. 380 honest joins, half of them in the first fifth of a run: these values
# refused a donor in none, 8 times + 0.5 in 2, 4 times + 1 in 5, twice + 0.2 in 60. Bad donors: a state scaled by 10 or
# 1000 was caught in 380 of 380 cases; one of noise, zeros or wrong signs in 450 of 760, and in 236 of 248 in the second
# half of a run. Where no donor is refused, a small model keeps the copy with the lower loss: in 23 cases the bad one.
WORSE_FACTOR = 8.0
WORSE_LOSS = 1.0
# On samples of a class that the swarm never saw, an honest model is as sure as it is wrong: its loss is the size of its
# logits, about 20. A state scaled by 100 is still found out.
WORSE_FACTOR_OWN = 64.0
# A state is doubtful if its share of errors is above the first number times the members' usual one, plus the second:
# below 85 % where they have 95, below 65 where they have 85, and never while they are wrong half of the time.
MORE_ERRORS = 2.0, 0.05


def is_clearly_worse(loss: float, than: float, factor: float = WORSE_FACTOR) -> bool:
    """Is `loss` above factor * than + WORSE_LOSS? True if `loss` is not finite; else False if `than` is not."""
    return not math.isfinite(loss) or (math.isfinite(than) and loss > factor * than + WORSE_LOSS)


def liars(compared: DonorsCompared) -> list[bytes]:
    """The donors to distrust: none, one, or all.

    One: the state is clearly better without its part. Of several such donors, the one without whom it is best.
    All: with any donor's part the state is clearly worse than the untrained model.
    """
    untrained, factor, floor = compared.untrained, WORSE_FACTOR, 0.0
    if compared.are_own:  # by chance the state may be good at them without a part that has learnt other classes
        factor, floor = WORSE_FACTOR_OWN, untrained
    suspects = [
        entry for entry in compared.losses if is_clearly_worse(entry.loss, max(entry.loss_without, floor), factor)
    ]
    if suspects:
        return [min(suspects, key=_loss_without).peer]
    if all(is_clearly_worse(entry.loss, untrained, factor) for entry in compared.losses):
        return [entry.peer for entry in compared.losses]
    return []


def doubtful(compared: DonorsCompared, accuracies: Sequence[float]) -> bytes | None:
    """Where the state is far less accurate than members say their models are, the donor without whom it is best.

    That finds what `liars` lets pass, such as two liars that hide each other, but proves nothing: an honest donor may
    lag behind. accuracies: of members, -1 where unknown. Their median counts, and only that of several.
    """
    known = [accuracy for accuracy in accuracies if accuracy >= 0.0]
    if compared.accuracy < 0.0 or len(known) < MAJORITY:
        return None
    times, plus = MORE_ERRORS
    is_far_worse = 1.0 - compared.accuracy > times * (1.0 - lower_median(known)) + plus
    return min(compared.losses, key=_loss_without).peer if is_far_worse else None


def _loss_without(entry: DonorLoss) -> float:
    return entry.loss_without if math.isfinite(entry.loss_without) else math.inf
