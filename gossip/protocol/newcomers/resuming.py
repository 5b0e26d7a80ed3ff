"""Decides whether a restarted node continues from its own checkpoint or downloads the swarm's state.

The node waits briefly for a status from a member that trains, and compares the run's progress with that in its
checkpoint. If the swarm is hardly further, or nobody answers, the node keeps its own state. If the swarm is far ahead,
the node downloads the state as a newcomer does, but keeps its identity and counters.

A node that has kept its own state continues to compare until it has itself advanced by FAR_AHEAD, since the swarm may
appear late. When several nodes restart together, at least one of them trains: a node downloads only if the sender's
clock is ahead of what its own showed before the message, so they cannot all wait for each other.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from gossip.protocol.run_state.progress import RunProgress

FIRST_REPORT_S = 2.0  # longest wait for a message from a member that trains
FAR_AHEAD = 0.02  # download the swarm's state if it is ahead by more than this fraction of the run
ALONE_AFTER_S = 10.0  # without a link for this long, the donors are gone and the node trains on from its own state


@dataclass(frozen=True, slots=True, kw_only=True)
class Resumed:
    """The counters and protocol state from a node's last checkpoint; all zero if none was written."""

    steps: int = 0
    samples: int = 0
    protocol_state: Mapping[str, Any] = field(default_factory=dict)  # the protocol's checkpointed state
    has_state: bool = True  # if False, the model is lost, and is downloaded from the swarm if possible


class Source(enum.Enum):
    """The origin of the state that this node trains."""

    OWN = "this node's initial weights, or its checkpoint"
    UNDECIDED = "there is a checkpoint, but the swarm's progress is not known yet"
    SWARM = "downloaded from other members"


class Resuming:
    """Chooses the source of a restarted node's state.

    Call `choose` until it has decided. If the node keeps its own state, call `is_overtaken` after every message.
    """

    def __init__(self, progress: RunProgress, waits_for_report: bool = False) -> None:
        """With `waits_for_report`, compare with the first member that reports, however late that is."""
        self._waits_for_report = waits_for_report
        self._progress = progress
        self._waits_for: dict[bytes, list[str]] = {}  # peer -> its addresses that have not refused us yet
        # The swarm's clock in the checkpoint, in samples and seconds. As a share of the run it would be wrong if the
        # owner changed the run's length in the meantime.
        self._saved_at = (0.0, 0.0)
        self._deadline = math.inf
        self._unlinked_since = math.inf
        self.is_open = False  # the swarm's state may still be taken

    def next_deadline(self) -> float:
        return self._deadline

    def begin(self, seeds: Iterable[tuple[bytes, str]], now: float) -> None:
        """Start waiting for the seeds, given as (key, comma-separated addresses), which are being dialed."""
        self._waits_for = {peer: addresses.split(",") for peer, addresses in seeds}
        self._saved_at = self._progress.reading
        self._deadline = now + FIRST_REPORT_S if self._waits_for else math.inf
        self.is_open = True

    def on_refused(self, peer: bytes, address: str) -> None:
        """`peer` was not reached at this address; wait for it only if it has others."""
        remaining = [other for other in self._waits_for.pop(peer, []) if other != address]
        if remaining:
            self._waits_for[peer] = remaining

    def on_members(self, peer: bytes) -> None:
        """`peer` has sent its member list: wait for it no longer."""
        self._waits_for.pop(peer, None)

    def choose(self, now: float) -> Source:
        """Return the source of our state; UNDECIDED while no training member has reported and one still may."""
        swarm_reading = self._progress.clock.median_peer_reading()
        if swarm_reading is None and self._waits_for and now < self._deadline:
            return Source.UNDECIDED
        self._deadline = math.inf
        self._waits_for_report &= swarm_reading is None
        return Source.SWARM if swarm_reading is not None and self._is_far(swarm_reading, self._saved_at) else Source.OWN

    def is_overtaken(self, reading: tuple[float, float]) -> bool:
        """Return whether the swarm turns out to be far ahead of `reading`, our clock before the last message."""
        self.is_open = self.is_open and (self._waits_for_report or not self._is_far(reading, self._saved_at))
        swarm_reading = self._progress.clock.median_peer_reading() if self.is_open else None
        self._waits_for_report &= swarm_reading is None
        return swarm_reading is not None and self._is_far(swarm_reading, reading)

    def is_left_alone(self, has_links: bool, now: float) -> bool:
        """Return whether a node that waits for the swarm's state has had no link for ALONE_AFTER_S."""
        self._unlinked_since = math.inf if has_links else min(self._unlinked_since, now)
        return now - self._unlinked_since > ALONE_AFTER_S

    def close(self) -> None:
        """Stop considering the swarm's state after a failed download, unless a first report is still awaited."""
        self.is_open = self._waits_for_report

    def _is_far(self, ahead: tuple[float, float], behind: tuple[float, float]) -> bool:
        return self._progress.share(ahead) - self._progress.share(behind) > FAR_AHEAD
