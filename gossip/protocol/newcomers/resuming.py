"""Restart from a checkpoint: does the node train on from its own state, or take the swarm's?

Compares the run's progress at the time of the checkpoint with that of members that train, and waits a moment for their
first message. If the swarm is hardly further, or nobody answers, the node keeps its own state and nothing is
transferred. If the swarm is far ahead, the state comes from donors as a newcomer's does; identity and counts stay.

A node that has kept its own state goes on comparing until it has itself trained as far: the swarm may turn up late, and
be far ahead. When several nodes restart together, at least one of them trains. Each yields only to a node whose clock
was later than its own had been before that node's message, so they cannot all wait for each other.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from gossip.protocol.run_state.progress import RunProgress

FIRST_REPORT_S = 2.0  # longest wait for a message from a member that trains
FAR_AHEAD = 0.02  # of the run
ALONE_AFTER_S = 10.0  # without a link for this long, the donors are gone and the node trains on from its own state


@dataclass(frozen=True, slots=True, kw_only=True)
class Resumed:
    """What a node knows from its last checkpoint; all zero if none was written."""

    steps: int = 0
    samples: int = 0
    notes: Mapping[str, Any] = field(default_factory=dict)  # from Node.notes()
    has_state: bool = True  # else only identity and counts are left: the swarm's state is taken, if anybody has one


class Source(enum.Enum):
    """Where the state comes from that this node trains."""

    OWN = "the first node's, or the one on our disk"
    UNDECIDED = "there is one on our disk, and no report yet of how far the swarm is"
    SWARM = "members give it"


class Resuming:
    """Call `choose` until it has decided; then, if we keep our own state, `is_overtaken` after every message."""

    def __init__(self, progress: RunProgress, waits_for_report: bool = False) -> None:
        """waits_for_report: compare with the first member that reports, however long this node has trained alone."""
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
        """Wait for these members, which are being dialed. seeds: (key, addresses), tried one after the other."""
        self._waits_for = {peer: addresses.split(",") for peer, addresses in seeds}
        self._saved_at = self._progress.reading
        self._deadline = now + FIRST_REPORT_S if self._waits_for else math.inf
        self.is_open = True

    def on_refused(self, peer: bytes, address: str) -> None:
        """`peer` was not reached at this address; wait for it only if it has others."""
        left = [other for other in self._waits_for.pop(peer, []) if other != address]
        if left:
            self._waits_for[peer] = left

    def on_members(self, peer: bytes) -> None:
        """`peer` has sent its member list: wait for it no longer."""
        self._waits_for.pop(peer, None)

    def choose(self, now: float) -> Source:
        """The source of our state. UNDECIDED until a member that trains is heard, or nobody is left to wait for."""
        told = self._progress.clock.told()
        if told is None and self._waits_for and now < self._deadline:
            return Source.UNDECIDED
        self._deadline = math.inf
        self._waits_for_report &= told is None
        return Source.SWARM if told is not None and self._is_far(told, self._saved_at) else Source.OWN

    def is_overtaken(self, reading: tuple[float, float]) -> bool:
        """Is the swarm far ahead after all? reading: our clock before the last message, which may have moved it."""
        self.is_open = self.is_open and (self._waits_for_report or not self._is_far(reading, self._saved_at))
        told = self._progress.clock.told() if self.is_open else None
        self._waits_for_report &= told is None
        return told is not None and self._is_far(told, reading)

    def is_left_alone(self, has_links: bool, now: float) -> bool:
        """While the node waits for the swarm's state: has it had no link for ALONE_AFTER_S?"""
        self._unlinked_since = math.inf if has_links else min(self._unlinked_since, now)
        return now - self._unlinked_since > ALONE_AFTER_S

    def close(self) -> None:
        """Keep our own state for good, unless a first report is awaited: the swarm's could not be had or trusted."""
        self.is_open = self._waits_for_report

    def _is_far(self, ahead: tuple[float, float], behind: tuple[float, float]) -> bool:
        return self._progress.share(ahead) - self._progress.share(behind) > FAR_AHEAD
