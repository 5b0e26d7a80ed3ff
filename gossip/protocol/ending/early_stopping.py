"""Ends a run once the common model has stopped improving, after a cooldown of the learning rate.

A member's own copy soon scores 99 % on that member's classes, whatever the common model knows. So each member tests the
model as it was right after its last exchanges, in which its own classes have no advantage over the partner's, and
watches the loss as well as the accuracy. Its status says whether these are on a plateau. Every arrival begins the watch
anew, and no cooldown begins while a newcomer still prepares its data, which may take minutes for photos.

When more than two thirds of the members are on a plateau, the rest of the schedule is run through in a third of the
time that the run has taken so far: much of a model's accuracy comes from the last steps, at a small learning rate.
Members that still improve follow once half of the others have begun.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import fmean, median_low
from typing import Any, NamedTuple

from gossip.protocol.interface.messages import COOLDOWN_UNITS
from gossip.protocol.interface.wire_events import LinkUp
from gossip.protocol.members.member import is_trained
from gossip.protocol.members.membership import Membership

CONVERGED = "the common model has stopped improving"
COOLDOWN = 1 / 3  # its length, as a share of the run before it
SPEED_UP_MIN = 2.0  # of the schedule, for a cooldown that begins late in the run
WINDOW_MIN = 3  # evaluations: the latest quarter of all, and at least so many, is compared with as many before
WINDOW_STEPS_MIN = 100  # in both windows together: fewer say nothing of what more steps would bring
EVALUATIONS_KEPT = 60
# The smallest gains between two windows that are progress. The loss must fall by both amounts: where classes can be
# separated, it approaches 0 for ever.
ACCURACY_GAIN_MIN, LOSS_SHARE_MIN, LOSS_GAIN_MIN = 0.003, 0.02, 0.005
COUNT_EVERY_S = 0.5  # between two passes over the member table


class Measured(NamedTuple):
    """An evaluation of the common model on our held-out samples, after so many steps of our own."""

    accuracy: float
    loss: float
    steps: int


def is_plateau(history: Sequence[Measured]) -> bool:
    """Are the latest evaluations no better than those before them? history: oldest first.

    Neither on average nor at their best: where data are non-IID, one bad evaluation can hide the gain of several.
    """
    size = max(WINDOW_MIN, len(history) // 4)
    before, latest = history[-2 * size : -size], history[-size:]
    if len(before) < size or latest[-1].steps - before[0].steps < WINDOW_STEPS_MIN:
        return False
    accuracy_gain = fmean(each.accuracy for each in latest) - fmean(each.accuracy for each in before)
    return (
        accuracy_gain < ACCURACY_GAIN_MIN
        and _is_no_lower(fmean(each.loss for each in latest), fmean(each.loss for each in before))
        and _is_no_lower(min(each.loss for each in latest), min(each.loss for each in history[:-size]))
    )


def _is_no_lower(loss: float, before: float) -> bool:
    return before - loss < max(LOSS_GAIN_MIN, LOSS_SHARE_MIN * before)


class EarlyStopping:
    """This member's vote, the count of all votes, and the progress of a run that ends early."""

    def __init__(self, membership: Membership, after_s: float = math.inf) -> None:
        """after_s: the run time before which no cooldown begins; inf for a run that never ends early."""
        self._membership = membership
        self._after_s = after_s
        self._history: deque[Measured] = deque(maxlen=EVALUATIONS_KEPT)
        self._plateaus = 0  # evaluations in a row that showed one: a single one may be noise
        self._present: dict[bytes, bool] = {}  # living members, and whether they have a model
        self._newcomers: set[bytes] = set()  # linked nodes that are no members yet
        self._count_at = -math.inf
        self._from = 0  # the share of the run's limit at which the cooldown began, in COOLDOWN_UNITS; 0 before

    @property
    def is_cooling_down(self) -> bool:
        return self._from > 0

    @property
    def speed_up(self) -> float:
        """How many times as fast as the share of the run's limit its progress grows now."""
        began = self._from / COOLDOWN_UNITS
        return max(SPEED_UP_MIN, (1 - began) / (COOLDOWN * began)) if began else 1.0

    def progress_at(self, share: float) -> float:
        """Returns the progress, 0 to 1, at this share of the run's limit."""
        began = self._from / COOLDOWN_UNITS
        return min(1.0, share if share <= began else began + (share - began) * self.speed_up)

    def on_link_up(self, link: LinkUp) -> None:
        """A node that dials us and listens itself will be a member; one that only asks for a status does not listen."""
        if link.address and not link.dialed and self._after_s < math.inf:
            self._newcomers.add(link.peer)

    def on_link_down(self, peer: bytes) -> None:
        self._newcomers.discard(peer)

    def on_evaluation(self, measured: Measured) -> None:
        self._history.append(measured)
        self._plateaus = self._plateaus + 1 if is_plateau(list(self._history)) else 0
        self._tell()

    def count(self, share: float, run_s: float, now: float) -> None:
        """Counts the votes if it is time to, which may begin the cooldown. share: of the run's limit, 0 to 1."""
        if self._after_s == math.inf or self._from or now < self._count_at:
            return
        self._count_at = now + COUNT_EVERY_S
        members = self._membership.alive()
        present = {member.key: is_trained(member) for member in members}
        if any(self._present.get(key) != has_model for key, has_model in present.items()):
            self._history.clear()
            self._plateaus = 0
        self._present = present
        self._newcomers -= present.keys()
        is_awaited = bool(self._newcomers) or any(member.status.awaits_newcomer for member in members)
        others = [member.status for member in members if present[member.key]]
        begun = [status.cooldown_from for status in others if status.cooldown_from]
        votes = [self._is_on_plateau, *(status.is_on_plateau for status in others)]
        if run_s >= self._after_s and 0 < share < 1:
            if begun and 2 * len(begun) >= len(others):
                earliest = math.floor(COOLDOWN_UNITS * share * self._after_s / run_s)
                self._from = max(earliest, median_low(begun))
            elif 3 * sum(votes) > 2 * len(votes) and not is_awaited:
                self._from = math.ceil(COOLDOWN_UNITS * share)
        self._tell()

    def notes(self) -> dict[str, Any]:
        return {"cooldown_from": self._from} if self._from else {}

    def restore(self, notes: Mapping[str, Any]) -> None:
        self._from = int(notes.get("cooldown_from", 0))
        self._tell()

    @property
    def _is_on_plateau(self) -> bool:
        return self._plateaus > 1 or self.is_cooling_down

    def _tell(self) -> None:
        self._membership.set_status(
            is_on_plateau=self._is_on_plateau, cooldown_from=self._from, awaits_newcomer=bool(self._newcomers)
        )
