"""One entry of the member table: another node's last status, and whether it is believed alive."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from gossip.protocol.interface.messages import SCORES_MAX, Phase, Score, State, Status, Update
from gossip.protocol.interface.routes import direct_addresses_in

TRAINED = (Phase.TRAINING, Phase.PAUSED, Phase.SETTLING)
# A member with at most this many links depends on each of them. One would be too low: two neighbours may close their
# links at the same time, or the second link may lead to an equally isolated node behind the same router.
LINKS_FEW = 2


@dataclass(slots=True)
class Member:
    """This node's view of another member."""

    key: bytes
    address: str
    incarnation: int
    state: State
    status: Status
    heard_at: float  # when `status` last changed; its samples are extrapolated from there
    is_first_hand: bool = False  # the member sent `status` to us itself, so it was current at `heard_at`
    since: float = 0.0  # when `state` last changed
    cleared_at: float = -math.inf  # when we last heard from it while it was suspect
    sends_left: int = 0  # how many more times its last change is sent to others
    report: Status | None = None  # the last status it sent to us itself; None once it has left before its run was over
    report_at: float = 0.0  # when `report` arrived
    has_trained: bool = False  # it has itself sent us a status with one of the phases in TRAINED
    first_address: str = ""  # its addresses before it withdrew some; members on its LAN can still dial them
    cached_update: Update | None = None  # cached result of `update()`

    def __post_init__(self) -> None:
        if self.is_first_hand:
            self._store_report(self.update(), self.heard_at)

    @property
    def is_alive(self) -> bool:
        """Alive as far as we know; a suspect still counts as alive."""
        return self.state <= State.SUSPECT

    def set_address(self, address: str) -> None:
        """Update the member's comma-separated addresses. "" means that nobody can dial it."""
        if address != self.address:
            original = self.first_address or self.address
            is_withdrawal = not address or set(address.split(",")) < set(original.split(","))
            self.address = address
            self.first_address = original if is_withdrawal else ""

    def record_status(self, update: Update, now: float, first_hand: bool) -> bool:
        """Store the status in `update` if it is first-hand or newer than ours. Return whether `status` changed."""
        if first_hand:
            self._store_report(update, now)
        is_later = first_hand or update.status.sequence > self.status.sequence
        if not is_later or update.status == self.status:
            return False
        self.status = update.status
        self.heard_at = now
        self.is_first_hand = first_hand
        self.cached_update = update
        return True

    def _store_report(self, update: Update, now: float) -> None:
        has_gone_early = update.state == State.LEFT and update.status.phase != Phase.DONE
        self.report = None if has_gone_early else update.status
        self.report_at = now
        self.has_trained |= update.status.phase in TRAINED

    def update(self) -> Update:
        """Return the record of this member that is sent to others."""
        record = self.cached_update
        if (
            record is None
            or record.status is not self.status
            or record.state != self.state
            or record.incarnation != self.incarnation
            or record.address != self.address
        ):
            record = self.cached_update = Update(self.key, self.address, self.incarnation, self.state, self.status)
        return record


@dataclass(slots=True)
class ReportedScores:
    """A member's per-class evaluation results, collected over several statuses because each holds only a few."""

    rows: dict[int, Score] = field(default_factory=dict)  # the latest score of each class
    final_rows: dict[int, Score] = field(default_factory=dict)  # the scores measured after the final averaging

    def record_status(self, status: Status) -> None:
        """Merge the scores in `status`."""
        scores = {row[0]: row for row in status.scores}
        if len(scores) < SCORES_MAX:  # this is the full list; drop older classes, since its data may have changed
            self.rows.clear()
        self.rows |= scores
        if status.has_last_scores:
            self.final_rows |= scores
        else:
            self.final_rows.clear()

    @property
    def are_all_final(self) -> bool:
        return self.rows.keys() <= self.final_rows.keys()


def is_trained(member: Member) -> bool:
    """Return whether the member is alive and has a trained model, so that it can exchange and serve newcomers."""
    return member.state <= State.SUSPECT and member.status.phase in TRAINED


def is_leaf(address: str, status: Status) -> bool:
    """Return whether a member cannot be dialed, and is linked to only one or two of several other members.

    All its traffic with the swarm passes over those links. NAT routers that assign random ports cause this.
    """
    return status.links <= LINKS_FEW and status.links < status.members - 1 and not direct_addresses_in(address)


def is_stepping(member: Member) -> bool:
    """Return whether the member is alive and currently training."""
    return member.state <= State.SUSPECT and member.status.phase == Phase.TRAINING
