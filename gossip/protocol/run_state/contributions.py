"""Sums the samples that the other members have trained on, for this node's estimate of the run's progress.

`ProgressEstimator` (clock.py) holds that progress estimate. Each member gossips a *status* with its sample count, speed
and run time. A status is *first-hand* if the member sent it to us directly, and *relayed* otherwise. Between statuses,
a member's count is extrapolated.

If a member claims an implausible count, it is credited with the samples of a node of median speed instead. Only totals
are checked. Increments are not, because delayed statuses make an honest member's count jump.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from gossip.protocol.members.member import is_stepping
from gossip.protocol.members.membership import MEMBERS_KNOWN_MAX, Member, Membership

MEMBER_SAMPLE_SIZE = 32  # in a swarm up to this size, every member is recounted at each update
# In a larger swarm, each update recounts the members with a new status, plus this many further members in rotation. The
# rotation is needed to stop the extrapolation for members that have been silent for too long.
RECOUNTS_PER_UPDATE = 8
# How long a silent member is assumed to keep training. With 64 nodes, our latest status of a member is 20 s old on
# average and 80 s at worst. A long limit is safe, because a crash is detected within seconds. A shorter limit makes the
# sample total of a large swarm too low.
EXTRAPOLATE_MAX_S = 120.0
# The age of a relayed status is inferred from its run time, but only if the member's run time is known to agree with
# our run time within this tolerance.
RUN_TIME_TOLERANCE_S = 3.0
RELAY_MAX_S = 60.0  # a relayed status is assumed to have taken at most this long to reach us
PLAUSIBLE_SPEED_FACTOR = 32.0  # a member may claim up to this many times the samples of a node of median speed
# A member may additionally claim the samples that a median node trains on in this time, since its first status may have
# reached us late. This allowance is not multiplied by PLAUSIBLE_SPEED_FACTOR. Otherwise a false report could instantly
# add a quarter of an hour's worth of samples.
SLACK_S = 30.0


@dataclass(slots=True)
class _Entry:
    """The contribution of one other member to our progress estimate."""

    baseline_samples: float  # the member's sample count when we started to count it
    median_samples_at_start: float  # the value of `Contributions._median_samples` at that time
    credited: float = 0.0  # reported samples beyond `baseline_samples` that we have accepted; never decreases
    is_run_time_in_sync: bool = True  # whether the member's first-hand run time agrees with our run time
    # The contribution at time `at`: `credited` plus the samples extrapolated since the last status.
    counted: float = 0.0
    at: float = 0.0
    per_s: float = 0.0  # samples per second at which the contribution is extrapolated after `at`

    def samples_at(self, now: float) -> float:
        """Returns the member's contribution, extrapolated to `now`."""
        return self.counted + (now - self.at) * self.per_s

    def freeze(self, now: float) -> None:
        """Stops extrapolating, and keeps the contribution reached at `now`."""
        self.counted = self.samples_at(now)
        self.at = now
        self.per_s = 0.0


class Contributions:
    """Counts the other members' samples. Call `set_median_speed` and then `count` at each update."""

    def __init__(self, membership: Membership) -> None:
        self.samples = self.per_s = 0.0  # sums over all other members, including dead and departed members
        self.run_s = 0.0  # the run time; ProgressEstimator sets it before each call
        self.skipped_to_s = 0.0  # the run time to which we last jumped, after a time in which we heard nothing
        self.median_per_s = 0.0  # the lower median of all speeds; 0 while it is unknown
        self._membership = membership
        self._entries: dict[bytes, _Entry] = {}
        self._dropped_samples = 0.0  # samples of members that were dropped from the member table
        self._rotation: deque[bytes] = deque()  # queue of members to recount in a large swarm
        # In a large swarm, this limit grows to the time after which a silent member is suspected of a crash.
        self._extrapolation_limit_s = EXTRAPOLATE_MAX_S
        self._median_samples = 0.0  # samples that a node of median speed would have trained on
        self._median_samples_before = 0.0  # `_median_samples` before the last call of `set_median_speed`
        # Time during which the median speed was unknown. Once the speed is known, the samples for this time are added
        # to `_median_samples`.
        self._unknown_speed_s = 0.0
        self._counting_started_at = 0.0

    @property
    def has_unchecked_claims(self) -> bool:
        """Whether peers have reported samples that cannot be checked yet, because the median speed is unknown."""
        return self.median_per_s <= 0 and any(m.status.samples > 0 for m in self._membership.members.values())

    # -- Inputs ----------------------------------------------------------------------------------------

    def begin(self, now: float) -> None:
        """Starts or resumes counting, and keeps the contributions counted so far."""
        for entry in self._entries.values():
            entry.freeze(now)
        self._recompute_totals()
        self._counting_started_at = now
        # Recount every member at the next update.
        self._membership.members.changed = dict.fromkeys(self._membership.members)

    def reset_baselines(self, now: float) -> None:
        """Resets all contributions to zero, and counts only samples beyond each member's current total.

        The current totals are already included in the initial value of the progress estimate.
        """
        self._entries.clear()
        self._dropped_samples = 0.0
        for member in self._membership.members.values():
            extrapolated = self.age_s(member, now) * self.plausible_rate(member)
            baseline_samples = member.status.samples + extrapolated if self._is_plausible(member) else 0.0
            self._entries[member.key] = _Entry(baseline_samples, self._median_samples, at=now)
        self.begin(now)

    def set_median_speed(self, median_per_s: float, elapsed_s: float, is_stepping: bool) -> None:
        """Records the median speed during the last `elapsed_s`, against which claims are checked.

        `median_per_s` is 0 while no speed is known, as during a first step that takes a minute.
        """
        self.median_per_s = median_per_s
        self._median_samples_before = self._median_samples
        self._extrapolation_limit_s = max(EXTRAPOLATE_MAX_S, self._membership.silence_s)
        if median_per_s > 0:
            self._median_samples += (self._unknown_speed_s + elapsed_s) * median_per_s
            self._unknown_speed_s = 0.0
        elif is_stepping:
            self._unknown_speed_s += elapsed_s

    def on_stall(self, seconds: float) -> None:
        """Handles a suspension of this process that lasted `seconds`.

        Members may later report samples for that period, but we do not extrapolate any, since they may have been
        suspended too.
        """
        self._median_samples += seconds * self.median_per_s
        for entry in self._entries.values():
            entry.at += seconds

    def count(self, elapsed_s: float, now: float) -> None:
        """Updates the sums over all members. Members that are not recounted are extrapolated at their last speed."""
        members = self._membership.members
        entries = self._entries
        changed = members.changed
        members.changed = {}
        if len(entries) > MEMBERS_KNOWN_MAX:
            self._drop_forgotten_members()
        if len(members) <= MEMBER_SAMPLE_SIZE:
            for key in (*members, *changed):
                self._count(key, now)
            self._recompute_totals()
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
        """Returns the age of a member's status.

        For a first-hand status, this is the time since it arrived. For a relayed status, it is how far the run time in
        the status is behind our run time. A member that has returned was not training while it counted as dead, so
        that time is left out. So is the time that we have missed ourselves, since the member may have missed it too.
        """
        since_arrival_s = max(0.0, now - member.heard_at)
        entry = self._entries.get(member.key)
        limit_s = min(self._extrapolation_limit_s, now - member.returned_at)
        if member.is_first_hand or (entry is not None and not entry.is_run_time_in_sync):
            return min(limit_s, since_arrival_s)
        lag_s = min(self.run_s - max(member.status.run_s, self.skipped_to_s), since_arrival_s + RELAY_MAX_S)
        return min(limit_s, max(since_arrival_s, lag_s))

    def _is_stepping(self, member: Member) -> bool:
        """Returns whether the member is assumed to be training. Always False while we have no link to the swarm."""
        return is_stepping(member) and not self._membership.cut_off_from

    def _is_plausible(self, member: Member) -> bool:
        """Returns whether a node could have processed as many samples in the whole run as this member claims."""
        plausible_samples = PLAUSIBLE_SPEED_FACTOR * self.median_per_s * (self.run_s + SLACK_S)
        return member.status.samples <= plausible_samples or self.median_per_s <= 0

    def _trained_before_start(self, member: Member, now: float) -> bool:
        """Returns whether a newly discovered member was already training before we began to count."""
        samples_since_start = (now - self._counting_started_at) * self.plausible_rate(
            member
        ) + SLACK_S * self.median_per_s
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
            # Samples from before we began to count are already included in the progress estimate's initial value.
            baseline_samples = float(member.status.samples) if self._trained_before_start(member, now) else 0.0
            entry = self._entries[key] = _Entry(baseline_samples, self._median_samples_before, at=now)
        if member.is_first_hand:
            entry.is_run_time_in_sync = (
                abs(member.status.run_s + now - member.heard_at - self.run_s) < RUN_TIME_TOLERANCE_S
            )
        self._credit(entry, member, now)

    def _credit(self, entry: _Entry, member: Member, now: float) -> None:
        """Credits the claimed samples if they are plausible. Otherwise the member is credited at the median speed."""
        claimed = member.status.samples - entry.baseline_samples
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
            entry.per_s = per_s if age_s < self._extrapolation_limit_s and extrapolated < limit else 0.0
        else:
            entry.per_s = self.median_per_s if self._is_stepping(member) else 0.0
            entry.credited += (now - entry.at) * entry.per_s
            entry.counted = entry.credited
        entry.at = now

    def _recompute_totals(self) -> None:
        self.samples = self._dropped_samples + sum(entry.counted for entry in self._entries.values())
        self.per_s = sum(entry.per_s for entry in self._entries.values())

    def _drop_forgotten_members(self) -> None:
        """Drops the entries of members that are no longer in the member table, but keeps their samples in the sum.

        If such a member returns, it gets a new entry.
        """
        for key in [key for key in self._entries if key not in self._membership.members]:
            self._dropped_samples += self._entries.pop(key).counted

    # -- Checkpoints -----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a checkpoint. The stored key "ordinary" holds the samples of a median node."""
        entries = {
            key.hex(): [e.baseline_samples, e.median_samples_at_start, e.credited, e.is_run_time_in_sync, e.counted]
            for key, e in self._entries.items()
        }
        return {"ordinary": self._median_samples, "entries": entries}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores `state`. Raises KeyError, TypeError or ValueError if it is malformed."""
        entries = {bytes.fromhex(key): _Entry(*entry) for key, entry in state["entries"].items()}
        self._median_samples = float(state["ordinary"])
        self._entries = entries


def lower_median(values: Iterable[float]) -> float:
    """Returns the lower median, or 0 if there are no values. If one of two values is inflated, it has no effect."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2] if ordered else 0.0
