"""Ends a run once the common model has stopped improving, after a cooldown of the learning rate.

The *common model* is the average of the members' models. A member's local model soon scores 99 % on that member's own
classes, however poor the common model is. Each member therefore evaluates a snapshot taken right after it last averaged
with its peers, when the model is not biased towards its own classes. The member tracks loss and accuracy, and tells the
other members whether both have reached a plateau. The evaluation history is reset whenever a member joins. No cooldown
starts while a newcomer still prepares its data, which may take minutes for photos.

The *cooldown* compresses the rest of the learning rate schedule into a third of the time that the run has taken so far.
Stopping immediately would lose accuracy, because much of the accuracy comes from the last steps, at a small learning
rate.

Plateaus come and go, so one member may count enough of them at a moment when the others do not. A member that sees more
than two thirds of the members on a plateau therefore only *proposes* the cooldown, and does not take that back. The
cooldown starts when most members propose it. Once one member has counted such a majority, all others will.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import fmean, median_low
from typing import Any, NamedTuple

from gossip.swarm.protocol.interface.messages import COOLDOWN_UNITS
from gossip.swarm.protocol.interface.wire_events import LinkUp
from gossip.swarm.protocol.members.member import is_alive_with_model
from gossip.swarm.protocol.members.membership import Membership

CONVERGED_REASON = "the common model has stopped improving"
COOLDOWN_SHARE = 1 / 3  # length of the cooldown, as a fraction of the run before it
SPEED_UP_MIN = 2.0  # minimum speed-up of the schedule, for a cooldown that begins late in the run
# A plateau is detected by comparing two windows: the latest quarter of the evaluations, and the quarter before it. Each
# window holds at least this many evaluations.
WINDOW_MIN = 3
WINDOW_STEPS_MIN = 100  # both windows together must span this many steps to show a trend
EVALUATIONS_KEPT = 60
# The smallest improvements between two windows that count as progress. The loss must fall by both the relative and the
# absolute amount, because with separable classes it keeps approaching 0.
ACCURACY_GAIN_MIN = 0.003
RELATIVE_LOSS_DROP_MIN = 0.02
ABSOLUTE_LOSS_DROP_MIN = 0.005
COUNT_VOTES_EVERY_S = 0.5  # minimum time between two counts of the members' votes


class CommonEvaluation(NamedTuple):
    """An evaluation of the common model on our held-out samples, after `steps` local steps."""

    accuracy: float
    loss: float
    steps: int


def is_plateau(history: Sequence[CommonEvaluation]) -> bool:
    """Returns whether the latest evaluations in `history` (oldest first) are no better than earlier evaluations.

    Both the mean and the best value are compared: with non-IID data, one bad evaluation can hide the gain of several.
    """
    size = max(WINDOW_MIN, len(history) // 4)
    previous = history[-2 * size : -size]
    latest = history[-size:]
    if len(previous) < size or latest[-1].steps - previous[0].steps < WINDOW_STEPS_MIN:
        return False
    accuracy_gain = fmean(result.accuracy for result in latest) - fmean(result.accuracy for result in previous)
    return (
        accuracy_gain < ACCURACY_GAIN_MIN
        and _has_loss_stalled(fmean(result.loss for result in latest), fmean(result.loss for result in previous))
        and _has_loss_stalled(min(result.loss for result in latest), min(result.loss for result in history[:-size]))
    )


def _has_loss_stalled(loss: float, previous: float) -> bool:
    return previous - loss < max(ABSOLUTE_LOSS_DROP_MIN, RELATIVE_LOSS_DROP_MIN * previous)


class EarlyStopping:
    """Detects a plateau, counts the members' votes to stop early, and computes the progress during the cooldown."""

    def __init__(self, membership: Membership, after_s: float = math.inf) -> None:
        """Allows a cooldown from the run time `after_s` on. Infinity disables early stopping."""
        self._membership = membership
        self._after_s = after_s
        self._history: deque[CommonEvaluation] = deque(maxlen=EVALUATIONS_KEPT)
        self._plateau_streak = 0  # consecutive evaluations that showed a plateau: a single one may be noise
        self._has_model_by_member: dict[bytes, bool] = {}  # live member -> whether it has a trained model
        self._newcomers: set[bytes] = set()  # connected nodes that are not members yet
        self._next_count_at = -math.inf
        self._proposes_cooldown = False
        # The fraction of the run's time or sample budget at which the cooldown started, multiplied by COOLDOWN_UNITS.
        # It is 0 before the cooldown.
        self._cooldown_start = 0

    @property
    def is_cooling_down(self) -> bool:
        return self._cooldown_start > 0

    @property
    def speed_up(self) -> float:
        """The factor by which the schedule is accelerated: 1 before the cooldown."""
        start_fraction = self._cooldown_start / COOLDOWN_UNITS
        return max(SPEED_UP_MIN, (1 - start_fraction) / (COOLDOWN_SHARE * start_fraction)) if start_fraction else 1.0

    def progress_at(self, share: float) -> float:
        """Returns the position in the schedule, from 0 to 1, when the fraction `share` of the budget is used."""
        start_fraction = self._cooldown_start / COOLDOWN_UNITS
        return min(1.0, share if share <= start_fraction else start_fraction + (share - start_fraction) * self.speed_up)

    def on_link_up(self, link: LinkUp) -> None:
        """Counts the peer as a newcomer if it dialed us. Command-line clients have no address, and are skipped."""
        if link.address and not link.dialed and self._after_s < math.inf:
            self._newcomers.add(link.peer)

    def on_link_down(self, peer: bytes) -> None:
        self._newcomers.discard(peer)

    def on_evaluation(self, evaluation: CommonEvaluation) -> None:
        self._history.append(evaluation)
        self._plateau_streak = self._plateau_streak + 1 if is_plateau(list(self._history)) else 0
        self._publish_status()

    def count(self, share: float, run_s: float, now: float) -> None:
        """Counts the members' votes, at most every COUNT_VOTES_EVERY_S, and starts the cooldown if enough agree.

        Args:
            share: The fraction of the run's time or sample budget that is used.
            run_s: The elapsed training time of the run.
            now: The current time in seconds.
        """
        if self._after_s == math.inf or self._cooldown_start or now < self._next_count_at:
            return
        self._next_count_at = now + COUNT_VOTES_EVERY_S
        members = self._membership.alive()
        has_model_by_member = {member.key: is_alive_with_model(member) for member in members}
        if any(self._has_model_by_member.get(key) != has_model for key, has_model in has_model_by_member.items()):
            self._history.clear()
            self._plateau_streak = 0
            self._proposes_cooldown = False
        self._has_model_by_member = has_model_by_member
        self._newcomers -= has_model_by_member.keys()
        awaits_newcomer = bool(self._newcomers) or any(member.status.awaits_newcomer for member in members)
        statuses = [member.status for member in members if has_model_by_member[member.key]]
        cooldown_starts = [status.cooldown_from for status in statuses if status.cooldown_from]
        votes = [self._is_on_plateau, *(status.is_on_plateau for status in statuses)]
        if run_s >= self._after_s and 0 < share < 1:
            self._proposes_cooldown |= 3 * sum(votes) > 2 * len(votes) and not awaits_newcomer
            proposals = self._proposes_cooldown + sum(status.proposes_cooldown for status in statuses)
            has_majority = 2 * proposals > len(votes)
            # A member that has just arrived may have spoilt the majority that others have counted.
            if cooldown_starts and (
                has_majority or self._proposes_cooldown or 2 * len(cooldown_starts) >= len(statuses)
            ):
                # The value that `_cooldown_start` would have had at the run time `_after_s`.
                earliest_start = math.floor(COOLDOWN_UNITS * share * self._after_s / run_s)
                self._cooldown_start = max(earliest_start, median_low(cooldown_starts))
            elif has_majority:
                self._cooldown_start = math.ceil(COOLDOWN_UNITS * share)
        self._publish_status()

    def state_dict(self) -> dict[str, Any]:
        return {"cooldown_from": self._cooldown_start} if self._cooldown_start else {}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._cooldown_start = int(state.get("cooldown_from", 0))
        self._publish_status()

    @property
    def _is_on_plateau(self) -> bool:
        return self._plateau_streak > 1 or self.is_cooling_down

    def _publish_status(self) -> None:
        self._membership.set_status(
            proposes_cooldown=self._proposes_cooldown or self.is_cooling_down,
            is_on_plateau=self._is_on_plateau,
            cooldown_from=self._cooldown_start,
            awaits_newcomer=bool(self._newcomers),
        )
