"""Sums the samples that the other members have trained on, for the swarm's clock (clock.py).

A member that claims an implausible total is credited with the work of a node of median speed instead. Only totals are
checked, not increments, because delayed reports arrive in bursts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from gossip.protocol.members.member import is_stepping
from gossip.protocol.members.membership import MEMBERS_KNOWN_MAX, Member, Membership

MEMBER_SAMPLE_SIZE = 32  # in a swarm up to this size, every member is recounted at each update
# In a larger swarm, each update recounts the members with a new status and this many others, because a silent member is
# extrapolated only for a limited time.
RECOUNTS_PER_UPDATE = 8
# How long a silent member is assumed to go on training. Among 64 nodes news of a member is 20 s old on average and 80 s
# at worst, while a death is known within seconds. With 30 s the clock of 64 nodes ran 4-10 % late.
EXTRAPOLATE_MAX_S = 120.0
CLOCK_TOLERANCE_S = (
    3.0  # the run time in a relayed status tells its age only if that member's clock is this close to ours
)
RELAY_MAX_S = 60.0  # a relayed status counts as at most this much older than its arrival
PLAUSIBLE_SPEED_FACTOR = 32.0  # a member may claim up to this many times the samples of a node of median speed
# Extra allowance, in seconds of a median node's work, for a member whose first report reached us late. It is not
# multiplied by the factor above, or a burst of false reports could gain a quarter of an hour at once.
SLACK_S = 30.0


@dataclass(slots=True)
class _Entry:
    """The contribution of one other member to our clock."""

    base: float  # its count when our clock began to include it
    median_samples_at_start: float  # `Contributions._median_samples` at that moment
    credited: float = 0.0  # samples since then that it reported and we believe; never falls
    is_clock_in_sync: bool = True  # its run time, heard first-hand, agrees with ours
    counted: float = 0.0  # its contribution at the time `at`: credited samples, and those extrapolated since its report
    at: float = 0.0
    per_s: float = 0.0  # growth of the contribution from then on

    def samples_at(self, now: float) -> float:
        """Returns its contribution at `now`."""
        return self.counted + (now - self.at) * self.per_s

    def freeze(self, now: float) -> None:
        """Stops extrapolating, and keeps the contribution reached at `now`."""
        self.counted = self.samples_at(now)
        self.at = now
        self.per_s = 0.0


class Contributions:
    """Counts the other members' samples. Call `set_median_speed` and then `count` at each update."""

    def __init__(self, membership: Membership) -> None:
        self.samples = self.per_s = 0.0  # sums over all others, those that are gone included
        self.run_s = 0.0  # the run time; SwarmClock sets it before each call
        self.median_per_s = 0.0  # the lower median of all speeds; 0 while it is unknown
        self._membership = membership
        self._entries: dict[bytes, _Entry] = {}
        self._dropped_samples = 0.0  # samples of members that were dropped from the member table
        self._rotation: deque[bytes] = deque()  # members that are counted anew in turn
        self._extrapolate_s = EXTRAPOLATE_MAX_S  # longer in a large swarm: until silence makes a member suspect
        self._median_samples = 0.0  # samples that a node of median speed would have trained on
        self._median_samples_before = 0.0  # its value before the last `set_median_speed`
        self._unknown_speed_s = 0.0  # time without a known median speed; counted once there is one
        self._begun_at = 0.0

    @property
    def has_unchecked_claims(self) -> bool:
        """Whether others have reported samples that are not counted yet, because the median speed is unknown."""
        return self.median_per_s <= 0 and any(m.status.samples > 0 for m in self._membership.members.values())

    # -- Inputs ----------------------------------------------------------------------------------------

    def begin(self, now: float) -> None:
        """Begins to count again, from what has been counted so far."""
        for entry in self._entries.values():
            entry.freeze(now)
        self._add_up()
        self._begun_at = now
        self._membership.members.changed = dict.fromkeys(self._membership.members)  # count them all

    def begin_anew(self, now: float) -> None:
        """Restarts the count from each member's current total, which the clock's initial reading already includes."""
        self._entries.clear()
        self._dropped_samples = 0.0
        for member in self._membership.members.values():
            extrapolated = self.age_s(member, now) * self.plausible_rate(member)
            base = member.status.samples + extrapolated if self._is_plausible(member) else 0.0
            self._entries[member.key] = _Entry(base, self._median_samples, at=now)
        self.begin(now)

    def set_median_speed(self, median_per_s: float, elapsed_s: float, is_stepping: bool) -> None:
        """Records the median speed during the last `elapsed_s`, against which claims are checked.

        `median_per_s` is 0 while no speed is known, as during a first step that takes a minute.
        """
        self.median_per_s = median_per_s
        self._median_samples_before = self._median_samples
        self._extrapolate_s = max(EXTRAPOLATE_MAX_S, self._membership.silence_s)
        if median_per_s > 0:
            self._median_samples += (self._unknown_speed_s + elapsed_s) * median_per_s
            self._unknown_speed_s = 0.0
        elif is_stepping:
            self._unknown_speed_s += elapsed_s

    def on_stall(self, seconds: float) -> None:
        """Handles a suspension of this process: reports about that time are accepted, but nothing is extrapolated."""
        self._median_samples += seconds * self.median_per_s
        for entry in self._entries.values():
            entry.at += seconds

    def count(self, elapsed_s: float, now: float) -> None:
        """Updates the sums over all members. Those that are not counted anew go on at their last speed."""
        members = self._membership.members
        entries = self._entries
        changed = members.changed
        members.changed = {}
        if len(entries) > MEMBERS_KNOWN_MAX:
            self._drop_forgotten()
        if len(members) <= MEMBER_SAMPLE_SIZE:
            for key in (*members, *changed):
                self._count(key, now)
            self._add_up()
            return
        if len(self._rotation) < RECOUNTS_PER_UPDATE:
            self._rotation.extend(members)
        self.samples += elapsed_s * self.per_s
        for key in (*changed, *(self._rotation.popleft() for _ in range(RECOUNTS_PER_UPDATE))):
            before = entries.get(key)
            old_samples, old_per_s = (before.samples_at(now), before.per_s) if before is not None else (0.0, 0.0)
            self._count(key, now)
            after = entries.get(key)
            if after is not None:
                self.samples += after.counted - old_samples
                self.per_s += after.per_s - old_per_s

    # -- Plausibility ----------------------------------------------------------------------------------

    def plausible_rate(self, member: Member) -> float:
        """Returns a member's reported samples per second if that is plausible, or else the median speed."""
        if not self._is_stepping(member):
            return 0.0
        rate = member.status.samples_per_s
        return rate if rate <= PLAUSIBLE_SPEED_FACTOR * self.median_per_s else self.median_per_s

    def age_s(self, member: Member, now: float) -> float:
        """Returns the age of a status: the time since it arrived or, for a relayed one, the lag of its run time."""
        heard_s = max(0.0, now - member.heard_at)
        entry = self._entries.get(member.key)
        if member.is_first_hand or (entry is not None and not entry.is_clock_in_sync):
            return min(self._extrapolate_s, heard_s)
        lag_s = min(self.run_s - member.status.run_s, heard_s + RELAY_MAX_S)
        return min(self._extrapolate_s, max(heard_s, lag_s))

    def _is_stepping(self, member: Member) -> bool:
        """Returns whether the member is assumed to be training. None is while we are cut off."""
        return is_stepping(member) and not self._membership.cut_off_from

    def _is_plausible(self, member: Member) -> bool:
        """Returns whether a node could have processed as many samples in the whole run as this member claims."""
        plausible_samples = PLAUSIBLE_SPEED_FACTOR * self.median_per_s * (self.run_s + SLACK_S)
        return member.status.samples <= plausible_samples or self.median_per_s <= 0

    def _trained_before_start(self, member: Member, now: float) -> bool:
        """Returns whether a newly discovered member was already training before our clock began."""
        samples_since_start = (now - self._begun_at) * self.plausible_rate(member) + SLACK_S * self.median_per_s
        return member.status.samples > samples_since_start and self._is_plausible(member)

    # -- One member ------------------------------------------------------------------------------------

    def _count(self, key: bytes, now: float) -> None:
        """Updates one member's contribution from its latest status."""
        member = self._membership.members.get(key)
        entry = self._entries.get(key)
        if member is None:
            if entry is not None:
                entry.freeze(now)
            return
        if entry is None and self.median_per_s <= 0:
            self._membership.members.changed[key] = None
            return  # its total is checked and counted later, once the median speed is known
        if entry is None:
            # Samples from before our clock began are already included in its initial reading.
            base = float(member.status.samples) if self._trained_before_start(member, now) else 0.0
            entry = self._entries[key] = _Entry(base, self._median_samples_before, at=now)
        if member.is_first_hand:
            entry.is_clock_in_sync = abs(member.status.run_s + now - member.heard_at - self.run_s) < CLOCK_TOLERANCE_S
        self._credit(entry, member, now)

    def _credit(self, entry: _Entry, member: Member, now: float) -> None:
        """Credits the claimed samples if they are plausible. Otherwise the member is credited at the median speed."""
        claimed = member.status.samples - entry.base
        per_s = self.plausible_rate(member)
        limit = (
            PLAUSIBLE_SPEED_FACTOR * (self._median_samples - entry.median_samples_at_start)
            + SLACK_S * self.median_per_s
        )
        if claimed <= max(limit, entry.credited):
            entry.credited = max(entry.credited, claimed)
            age_s = self.age_s(member, now)
            extrapolated = claimed + age_s * per_s
            entry.counted = max(entry.credited, min(extrapolated, limit))
            entry.per_s = per_s if age_s < self._extrapolate_s and extrapolated < limit else 0.0
        else:
            entry.per_s = self.median_per_s if self._is_stepping(member) else 0.0
            entry.credited += (now - entry.at) * entry.per_s
            entry.counted = entry.credited
        entry.at = now

    def _add_up(self) -> None:
        self.samples = self._dropped_samples + sum(entry.counted for entry in self._entries.values())
        self.per_s = sum(entry.per_s for entry in self._entries.values())

    def _drop_forgotten(self) -> None:
        """Drops the entries of forgotten members, but keeps their samples. One that returns is counted from then on."""
        for key in [key for key in self._entries if key not in self._membership.members]:
            self._dropped_samples += self._entries.pop(key).counted

    # -- Checkpoints -----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        entries = {
            key.hex(): [e.base, e.median_samples_at_start, e.credited, e.is_clock_in_sync, e.counted]
            for key, e in self._entries.items()
        }
        return {"ordinary": self._median_samples, "entries": entries}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores `state`. Raises KeyError, TypeError or ValueError if it is malformed."""
        entries = {bytes.fromhex(key): _Entry(*entry) for key, entry in state["entries"].items()}
        self._median_samples = float(state["ordinary"])
        self._entries = entries


def lower_median(values: Iterable[float]) -> float:
    """Returns the lower median, or 0 without values. Of two values, an inflated one thus has no effect."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2] if ordered else 0.0
