"""Copies what a node hears about the other members into its event log, so that its folder has the whole swarm.

Everything comes from the statuses that members gossip anyway. history.py reads these events, each of which has the
member's key prefix in `peer`, and its own name, if it has told one, in `name`:

- `peer_changed`: the member has joined, paused or gone. Its `state` is a phase, or "finished", "left", "failed" or
  "killed". The event also has the fields of the next.
- `peer_status`: its loss, speed, bytes and worth, as they were `age_s` ago. What it has not measured is absent.
- `peer_evaluated`: its new `values` on held-out samples.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from gossip.swarm.protocol.ending.stopping import has_ended
from gossip.swarm.protocol.interface.messages import Limit, Phase, State
from gossip.swarm.protocol.members.member import Member
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.reporting import REPORT_EVERY_S, loss_fields

# The most lines for each report. In a larger swarm the members take turns, so the log grows no faster with its size.
STATUSES_MAX = 4
CHANGES_MAX = 64
AGE_S_MAX = 60.0  # a status's age rests on the run time that it claims


@dataclass(slots=True)
class _Recorded:
    """What the log says about one member."""

    state_and_name: tuple[str, str] = ("", "")
    sequence: int = -1
    at: float = -math.inf
    values: dict[str, float] = field(default_factory=dict)


class PeerRecord:
    """Decides which of its peers' news a node logs. `write` takes an event's name and fields."""

    def __init__(self, node: Node, write: Callable[[str, dict[str, Any]], None]) -> None:
        self._node = node
        self._write = write
        self._recorded: dict[bytes, _Recorded] = {}
        self._next_at = -math.inf

    def update(self, now: float) -> None:
        """Log what is new, at most once in REPORT_EVERY_S."""
        if now < self._next_at:
            return
        self._next_at = now + REPORT_EVERY_S
        members = self._node.membership.members
        self._recorded = {key: self._recorded.get(key) or _Recorded() for key in members}
        longest_ago_first = sorted(members.values(), key=lambda member: self._recorded[member.key].at)
        for member in [member for member in longest_ago_first if self._has_changed(member)][:CHANGES_MAX]:
            self._record(member, now)
        for member in [member for member in longest_ago_first if self._has_news(member)][:STATUSES_MAX]:
            self._record(member, now)

    def close(self, now: float) -> None:
        """Log the last that the node knows, now that it has left."""
        for member in self._node.membership.members.values():
            self._recorded.setdefault(member.key, _Recorded())
            if self._has_changed(member) or self._has_news(member):
                self._record(member, now)

    def _has_changed(self, member: Member) -> bool:
        return self._recorded[member.key].state_and_name != self._state_and_name(member)

    def _has_news(self, member: Member) -> bool:
        return member.is_alive and member.status.sequence != self._recorded[member.key].sequence

    def _state_and_name(self, member: Member) -> tuple[str, str]:
        if member.state == State.DEAD:
            state = "killed"
        elif has_ended(member) and (member.state == State.LEFT or self._node.phase == Phase.DONE):
            state = "finished"  # members leave the final averaging together, so nobody hears of all departures
        elif member.state == State.LEFT or member.status.phase == Phase.DONE:
            state = "left" if member.status.is_loss_finite else "failed"
        else:
            state = Phase(member.status.phase).name.lower()
        return state, self._node.greetings.name_of(member.key)

    def _record(self, member: Member, now: float) -> None:
        recorded, status = self._recorded[member.key], member.status
        state, name = self._state_and_name(member)
        common = {
            "peer": member.key.hex()[:8],
            "name": name,
            # A loop's samples are its steps, and are still current in the status with which it leaves.
            "step": status.samples if self._node.settings.has_own_optimizer else status.step,
            "samples": status.samples,
            "swarm_samples": status.swarm_samples,
            "bytes_sent": status.bytes_sent,
        }
        values = self._node.metrics.shared_by(status) | ({"accuracy": status.accuracy} if status.accuracy >= 0 else {})
        age_s = self._node.progress.run_s - status.run_s
        fields = {
            "state": state,
            "age_s": round(min(max(0.0, age_s), AGE_S_MAX), 2) if state == "training" else None,
            "bytes_received": status.bytes_received,
            "samples_per_s": round(status.samples_per_s, 4),
            "worth": status.worth if status.samples else None,
            "links": status.links,
            "limit": Limit.name_of(status.limit),
            "is_ignored": status.is_ignored or None,
            **loss_fields(status),
        }
        known = {key: value for key, value in fields.items() if value is not None}
        if self._has_changed(member):
            self._write("peer_changed", common | known | {"address": member.address})
        else:
            self._write("peer_status", common | known)
        if new_values := {key: value for key, value in values.items() if recorded.values.get(key) != value}:
            self._write("peer_evaluated", common | {"values": new_values})
        self._recorded[member.key] = _Recorded((state, name), status.sequence, now, values)
