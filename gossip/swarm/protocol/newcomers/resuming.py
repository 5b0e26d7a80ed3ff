"""Decides whether a restarted node continues from its checkpoint or downloads the swarm's current model (*state*).

Every member keeps a *progress estimate*: how far its model has come, and the elapsed run time (run_state/progress.py).
A restarted node waits briefly for the estimate of a training member, and compares it with the estimate in its
checkpoint. If the swarm is only slightly ahead, or no member answers, the node keeps its checkpoint. If the swarm is
far ahead, the node downloads the state, but keeps its identity and counters.

Peers may become reachable only later. A node that has kept its checkpoint therefore goes on comparing until it has
trained for the fraction PROGRESS_LAG_MAX of the run. A node that has lost its model may have had to begin again, so it
compares until it has once found the swarm far ahead.

Users' loops come back in any order, and hours apart. So after a restart, a loop takes the model of any single member
that is far ahead, for the rest of the run.

Nodes that restart together cannot all end up waiting to download from each other. A node downloads only if its peers'
estimate is ahead of its own estimate from before their message, so the node with the newest checkpoint always trains.
"""

import enum
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from gossip.swarm.protocol.run_state.progress import RunProgress

FIRST_REPORT_TIMEOUT_S = 2.0  # longest wait for a message from a member that trains
PROGRESS_LAG_MAX = 0.02  # download the swarm's state if it is ahead by more than this fraction of the run
NO_LINK_TIMEOUT_S = 10.0  # after this long without a link, the node abandons the download and uses its checkpoint


@dataclass(frozen=True, slots=True, kw_only=True)
class Resumed:
    """The counters and protocol state from a node's last checkpoint. The counters are 0 if there is no checkpoint."""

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

    Call `choose` until it has decided. If the node keeps its own state, call `is_far_behind` after every message.
    """

    def __init__(self, progress: RunProgress, waits_for_report: bool = False) -> None:
        """With `waits_for_report`, compare with the first peer estimate that arrives, however late that is."""
        self._waits_for_report = waits_for_report
        self._progress = progress
        self._awaited_seeds: dict[bytes, list[str]] = {}  # peer -> its addresses that have not refused us yet
        # The progress estimate in the checkpoint: (samples, seconds). It is not stored as a fraction of the run,
        # because the owner may have changed the run's length since then.
        self._checkpoint_estimate = (0.0, 0.0)
        self._deadline = math.inf
        self._unlinked_since = math.inf
        self.may_still_download = False  # whether the node may still decide to download the swarm's state
        self.has_lost_model = False
        self.follows_furthest = False

    def next_deadline(self) -> float:
        return self._deadline

    def begin(self, seeds: Iterable[tuple[bytes, str]], now: float) -> None:
        """Start waiting for answers from `seeds`, the members being dialed, as (key, comma-separated addresses)."""
        self._awaited_seeds = {peer: addresses.split(",") for peer, addresses in seeds}
        self._checkpoint_estimate = self._progress.estimated_progress
        self._deadline = now + FIRST_REPORT_TIMEOUT_S if self._awaited_seeds else math.inf
        self.may_still_download = True

    def on_refused(self, peer: bytes, address: str) -> None:
        """Record that `peer` was not reached at `address`. Keep waiting for the peer only if it has more addresses."""
        remaining = [other for other in self._awaited_seeds.pop(peer, []) if other != address]
        if remaining:
            self._awaited_seeds[peer] = remaining

    def on_members(self, peer: bytes) -> None:
        """Stop waiting for `peer`, which has sent its member list."""
        self._awaited_seeds.pop(peer, None)

    def choose(self, now: float) -> Source:
        """Return the source of our state, or UNDECIDED while we still wait for a report from a training member."""
        swarm_estimate = self._progress.median_peer_estimate()
        if swarm_estimate is None and self._awaited_seeds and now < self._deadline:
            return Source.UNDECIDED
        self._deadline = math.inf
        self._waits_for_report &= swarm_estimate is None
        is_behind = swarm_estimate is not None and self._is_far_ahead(swarm_estimate, self._checkpoint_estimate)
        return Source.SWARM if is_behind else Source.OWN

    def is_far_behind(self, estimated_progress: tuple[float, float]) -> bool:
        """Return whether the swarm is far ahead of `estimated_progress`, our estimate from before the last message."""
        self.may_still_download = self.may_still_download and (
            self._waits_for_report or not self._is_far_ahead(estimated_progress, self._checkpoint_estimate)
        )
        compares = self.may_still_download or self.has_lost_model
        swarm_estimate = self._progress.median_peer_estimate() if compares else None
        self._waits_for_report &= swarm_estimate is None
        is_behind = swarm_estimate is not None and self._is_far_ahead(swarm_estimate, estimated_progress)
        self.has_lost_model &= not is_behind
        return is_behind

    def is_unlinked_too_long(self, has_links: bool, now: float) -> bool:
        """Return whether a node that waits for the swarm's state has had no link for NO_LINK_TIMEOUT_S."""
        self._unlinked_since = math.inf if has_links else min(self._unlinked_since, now)
        return now - self._unlinked_since > NO_LINK_TIMEOUT_S

    def on_download_failed(self) -> None:
        """Rule out another download after a failed download, unless the first peer estimate is still awaited."""
        self.may_still_download = self._waits_for_report

    def on_download_declined(self) -> None:
        """Rule out another download for being behind: the swarm's model is further, but has diverged."""
        self._waits_for_report = self.may_still_download = self.has_lost_model = self.follows_furthest = False

    def _is_far_ahead(self, ahead: tuple[float, float], behind: tuple[float, float]) -> bool:
        return self._progress.fraction_at(ahead) - self._progress.fraction_at(behind) > PROGRESS_LAG_MAX
