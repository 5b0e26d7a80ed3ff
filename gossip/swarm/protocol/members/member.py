"""One entry of the member table: another node's last status, and whether that node is believed to be alive.

A status is *first-hand* if the member sent it to us directly. An *incarnation* is a version number that a member raises
when it restarts or refutes a report of its failure.
"""

import math
from dataclasses import dataclass, field

from gossip.swarm.protocol.interface.messages import SCORES_MAX, Phase, Score, State, Status, Update
from gossip.swarm.protocol.interface.routes import direct_addresses_in

PHASES_WITH_MODEL = (Phase.TRAINING, Phase.PAUSED, Phase.SETTLING)  # the phases in which a member has the swarm's model
# If a member has at most this many links, its peers avoid closing them. A threshold of 1 would not be safe: two peers
# may close their links at the same time, or the second link may lead to an equally isolated node behind the same
# router.
LINKS_FEW = 2


@dataclass(slots=True)
class Member:
    """This node's view of another member."""

    key: bytes
    address: str
    incarnation: int
    state: State
    status: Status
    heard_at: float  # when `status` last changed; the member's run time is extrapolated from this time
    is_first_hand: bool = False  # the member sent `status` to us itself, so it was current at `heard_at`
    since: float = 0.0  # when `state` last changed
    cleared_at: float = -math.inf  # when a message from the member last ended our suspicion that it had crashed
    sends_left: int = 0  # how many more times we will gossip the member's latest change of state
    report: Status | None = None  # the last first-hand status; None if the member left before the end of the run
    report_at: float = 0.0  # when `report` arrived
    has_trained: bool = False  # whether any first-hand status had a phase in PHASES_WITH_MODEL
    # The member's original addresses, if it has stopped advertising some as unreachable. Nodes on the same LAN can
    # still dial them.
    original_addresses: str = ""
    cached_update: Update | None = None  # cached result of `update()`

    def __post_init__(self) -> None:
        if self.is_first_hand:
            self._store_report(self.update(), self.heard_at)

    @property
    def is_alive(self) -> bool:
        """Whether the member is alive as far as we know. A member that is only suspected of a crash counts as alive."""
        return self.state <= State.SUSPECT

    def set_address(self, address: str) -> None:
        """Update the member's comma-separated addresses. "" means that nobody can dial it."""
        if address != self.address:
            original = self.original_addresses or self.address
            is_withdrawal = not address or set(address.split(",")) < set(original.split(","))
            self.address = address
            self.original_addresses = original if is_withdrawal else ""

    def record_status(self, update: Update, now: float, first_hand: bool) -> bool:
        """Store the status in `update` if it is first-hand or newer than the stored status.

        Returns:
            Whether `status` changed.
        """
        if first_hand:
            self._store_report(update, now)
        is_newer = first_hand or update.status.sequence > self.status.sequence
        if not is_newer or update.status == self.status:
            return False
        self.status = update.status
        self.heard_at = now
        self.is_first_hand = first_hand
        self.cached_update = update
        return True

    def _store_report(self, update: Update, now: float) -> None:
        has_left_before_end = update.state == State.LEFT and update.status.phase != Phase.DONE
        self.report = None if has_left_before_end else update.status
        self.report_at = now
        self.has_trained |= update.status.phase in PHASES_WITH_MODEL

    def update(self) -> Update:
        """Return the record (`Update`) that describes this member in gossip messages."""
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
    """A member's per-class evaluation results, merged from several statuses, since a status holds few classes."""

    rows: dict[int, Score] = field(default_factory=dict)  # the latest score of each class
    final_rows: dict[int, Score] = field(default_factory=dict)  # the scores of the final, averaged model

    def record_status(self, status: Status) -> None:
        """Merge the scores in `status`."""
        scores = {row[0]: row for row in status.scores}  # a row is (class label, correct predictions, samples)
        # A status with fewer than SCORES_MAX scores lists all of the member's classes. Drop any other classes, since
        # the member's data may have changed.
        if len(scores) < SCORES_MAX:
            self.rows.clear()
        self.rows |= scores
        if status.has_last_scores:
            self.final_rows |= scores
        else:
            self.final_rows.clear()

    @property
    def are_all_final(self) -> bool:
        return self.rows.keys() <= self.final_rows.keys()


def is_alive_with_model(member: Member) -> bool:
    """Return whether the member is alive and has the swarm's model, so that it can average and serve that model."""
    return member.state <= State.SUSPECT and member.status.phase in PHASES_WITH_MODEL


def is_leaf(address: str, status: Status) -> bool:
    """Return whether a member cannot be dialed and has only one or two links, although more members exist.

    All traffic between such a member and the swarm passes over these few links. The usual cause is a NAT router that
    assigns random ports, which prevents hole punching.
    """
    return status.links <= LINKS_FEW and status.links < status.members - 1 and not direct_addresses_in(address)


def is_stepping(member: Member) -> bool:
    """Return whether the member is alive and currently training."""
    return member.state <= State.SUSPECT and member.status.phase == Phase.TRAINING
