"""Maintains one member's *progress estimate*: the total samples that all members have trained on, and the run time.

Each member gossips a *status* with its own sample count, its speed, and its progress estimate. The total is the sum of
all members' counts, including members that have died or left. Counts cover only finished steps, and are
extrapolated between statuses. So after a crash, the total is too high by the few seconds until that is detected.

Two rules protect the estimate against false reports:

- A member's claimed count is accepted only if it is plausible (contributions.py).
- If our estimate deviates from the median of the peers' estimates, it grows faster or more slowly to approach the
  median. It grows at between half and twice the swarm's training speed, and never decreases. Differences of up to one
  step per member are not corrected, because a step may take a minute and is reported only when it ends.

The estimate is frozen while this process is suspended or waits for peers. Afterwards it catches up only if the peers
report that they kept training.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median_high
from typing import Any

from gossip.protocol.interface.messages import COUNT_MAX, Phase
from gossip.protocol.members.member import is_stepping
from gossip.protocol.members.membership import Member, Membership, is_alive_with_model
from gossip.protocol.run_state.contributions import (
    MEMBER_SAMPLE_SIZE,
    PLAUSIBLE_SPEED_FACTOR,
    Contributions,
    lower_median,
)
from gossip.protocol.run_state.speed import Speed

ADVANCE_EVERY_S = 0.1  # minimum time between two updates of the estimate
# In a swarm with more than MEMBER_SAMPLE_SIZE members, the time between updates grows up to this value, and medians are
# computed over a random subset of the members.
ADVANCE_EVERY_S_MAX = 1.0
# Our sample total is not corrected while it is within DEAD_BAND_S * (the swarm's samples per second) of the median.
DEAD_BAND_S = 0.5
# Our run time is not corrected if it differs from the median by less than this. A peer's value can be out of date by
# one update interval plus the network delay.
RUN_DEAD_BAND_S = 0.3
# While our total is close to the median, earlier corrections are undone at this fraction of the swarm's speed. Reports
# are delayed while a large swarm forms, which causes needless corrections. Without the decay these would be permanent
# (an error of 2 % after 60 s with 64 members).
CORRECTION_DECAY = 0.1
# With fewer than REPORTS_FOR_MEDIAN_MIN peer reports, a single false report can determine the median. If a joining node
# initialises its estimate from fewer reports, the estimate is *provisional* for up to PROVISIONAL_S. A provisional
# estimate is not published, and is initialised again if later reports disagree with it by more than PROVISIONAL_S.
REPORTS_FOR_MEDIAN_MIN = 3
PROVISIONAL_S = 5.0
# After this run time, a member publishes its estimate even if no step has finished yet. The value is well below
# PROVISIONAL_S, so that a joining node that got a false report first also gets a true report while its own estimate is
# still provisional.
FIRST_PUBLISH_S = 1.0


class ProgressEstimator:
    """A progress estimate, which never decreases. Call `begin` when training starts, then `advance` regularly."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.speed = Speed()
        self._contributions = Contributions(membership)
        self.samples = 0.0  # total samples trained on by all members
        # Like `samples`, but without our own estimated samples since our trainer's last report.
        self._confirmed_samples = 0.0
        self._supported_samples = math.inf  # the largest total that half of the members' estimates are close to
        self._own_samples_at_update = 0  # this node's sample count when `_confirmed_samples` was computed
        self.run_s = 0.0  # elapsed run time, excluding pauses
        self.queued_s = 0.0  # how long peers' reports may have been delayed by congestion; widens the tolerances
        self._samples_before_start = 0.0  # the swarm's samples from before we started counting
        self._correction = 0.0  # accumulated correction towards the median
        self._own_samples_at_start = 0  # this node's sample count when we started counting
        self._every_s = ADVANCE_EVERY_S
        self._swarm_per_s = 0.0
        self._min_samples_and_run_s = (0.0, 0.0)  # lower bounds: the estimate from before a restart
        self._saved_peer_samples: float | None = None  # the sample total in the checkpoint, minus this node's samples
        self.has_begun = False
        self._begun_at = 0.0
        self._initial_report_count = 0  # number of peer reports from which the estimate was initialised
        # Whether the estimate is based on too few reports to be trusted; see REPORTS_FOR_MEDIAN_MIN.
        self.is_provisional = False
        self._is_stepping = False
        self._paused_at: float | None = None
        self._resumed_at = -math.inf
        # How long peers may have trained while our estimate was frozen. The run time may jump forward by this much.
        self._frozen_s = 0.0
        self._updated_at = 0.0

    def total_given_own_samples(self, own_samples: int) -> float:
        """Returns the swarm's sample total, using the exact `own_samples` for this node instead of an estimate."""
        return self._confirmed_samples + own_samples - self._own_samples_at_update if self.has_begun else self.samples

    def has_reached(self, samples: int) -> bool:
        """Returns whether the swarm's sample total has reached `samples`.

        This node's samples are included only once its trainer has reported them. An extrapolated count could end the
        run too early if the trainer has stalled. And half of the members must have nearly as many, so that an error in
        our own count does not end the run for us alone.
        """
        if not self.has_begun:
            return self.samples >= samples
        return min(self._confirmed_samples, self._supported_samples) >= samples

    def samples_per_s(self, now: float) -> float:
        """Returns the swarm's throughput. In a small swarm, this node's speed is assumed for unmeasured members."""
        members = self._membership.members
        own_rate = self.speed.per_s(now)
        if self._membership.cut_off_from:  # this node has lost contact with all other members
            return own_rate
        if len(members) > MEMBER_SAMPLE_SIZE:
            return self._swarm_per_s
        return own_rate + sum(
            self._contributions.plausible_rate(m) or own_rate for m in members.values() if is_stepping(m)
        )

    def extrapolated_samples(self, now: float) -> float:
        """Returns `samples` extrapolated to `now`, without updating the estimate."""
        return self.samples + (now - self._updated_at) * self._swarm_per_s

    @property
    def max_plausible_per_s(self) -> float:
        """The highest plausible samples per second of one member; 0 while it is unknown."""
        return PLAUSIBLE_SPEED_FACTOR * self._contributions.median_per_s

    def status_fields(self, now: float) -> dict[str, Any]:
        """Returns the progress fields of our status. `swarm_samples` is 0 if there is no estimate to publish.

        After FIRST_PUBLISH_S, a total of 0 is published as 1, to mark the estimate as valid. The first step may take a
        minute, and joining nodes need a valid estimate before then.
        """
        if not self.has_begun:
            return {"swarm_samples": min(int(self.samples), COUNT_MAX), "run_s": self.run_s}
        may_publish = not (self.is_provisional or (self._is_stepping and self._contributions.has_unchecked_claims))
        min_total = 1 if self.run_s > FIRST_PUBLISH_S else 0
        published_total = max(int(self.samples), min_total) if may_publish else 0
        swarm = {"swarm_samples": min(published_total, COUNT_MAX), "run_s": self.run_s}
        rate = self.speed.per_s(now) if self._is_stepping else 0.0
        return swarm | {"samples": self.speed.samples, "samples_per_s": min(rate, 1e11)}

    def median_peer_estimate(self) -> tuple[float, float] | None:
        """Returns the lower medians of the peers' sample totals and run times, or None if no peer has an estimate."""
        peers = self._members_with_estimate()
        if not peers:
            return None
        samples = lower_median(member.status.swarm_samples for member in peers)
        return samples, lower_median(member.status.run_s for member in peers)

    def median_peer_run_s(self) -> float:
        """Returns the lower median of the run times of living peers with a model, provisional or not; 0 without any."""
        members = self._membership.random_members(MEMBER_SAMPLE_SIZE)
        return lower_median(member.status.run_s for member in members if is_alive_with_model(member))

    # -- Inputs ----------------------------------------------------------------------------------------

    def begin(self, own_samples: int, now: float) -> None:
        """Initialises the estimate to the lower median of the peers' estimates, or to its last value without any.

        That starting value already includes the samples that each peer has reported so far. To avoid counting these
        samples twice, only later increases of each peer's count are added. Calling `begin` again never lowers the
        estimate.
        """
        if self.has_begun:
            self._min_samples_and_run_s = self.samples, self.run_s
        # The saved total included an estimate of this node's samples. Replace the estimate with the exact count from
        # the checkpoint.
        elif self._saved_peer_samples is not None:
            saved = self._min_samples_and_run_s[0]
            exact = self._saved_peer_samples + own_samples
            self._min_samples_and_run_s = exact, self._min_samples_and_run_s[1]
            self.samples = self.samples if self.samples > saved else exact
        self.speed.restart(own_samples, now)
        self._sync_with_swarm(now)
        self.has_begun = self._is_stepping = True
        # An estimate from our own checkpoint is trusted, so it is not provisional. It must be published immediately, so
        # that peers with older checkpoints learn that they are behind.
        is_from_checkpoint = 0 < self._min_samples_and_run_s[0] == self.samples
        self.is_provisional = 0 < self._initial_report_count < REPORTS_FOR_MEDIAN_MIN and not is_from_checkpoint
        self._updated_at = self._begun_at = now

    def _sync_with_swarm(self, now: float) -> None:
        """Initialises the sample total, the run time and the speed estimates from the peers' statuses."""
        peers = self._members_with_estimate()
        self._initial_report_count = len(peers)
        rates = self._member_speeds(
            self._membership.random_members(MEMBER_SAMPLE_SIZE), now, include_own=self.has_begun
        )
        known_rates = [rate for rate in rates if rate > 0]
        # A speed that only one peer reports is not used, since it may be false.
        self.speed.initial_per_s = lower_median(known_rates) if len(known_rates) > 1 else 0.0
        self._contributions.median_per_s = lower_median(rates) if len(rates) > 1 else 0.0
        if peers:
            self.run_s = self._contributions.run_s = max(
                self._min_samples_and_run_s[1], self._estimate_run_s(peers, now)
            )
            swarm_per_s = sum(map(self._contributions.plausible_rate, peers))
            self.samples = max(
                self._min_samples_and_run_s[0], lower_median(self._extrapolated_peer_totals(peers, swarm_per_s, now))
            )
            self._contributions.reset_baselines(now)
        else:  # no live peer has an estimate, so keep the last values that we received
            self.samples = max(self._min_samples_and_run_s[0], self.samples)
            self.run_s = max(self._min_samples_and_run_s[1], self.run_s)
            self._contributions.run_s = self.run_s
            self._contributions.begin(now)
        self._samples_before_start = self.samples - self._contributions.samples
        self._confirmed_samples = self.samples
        self._correction = 0.0
        self._own_samples_at_start = self._own_samples_at_update = self.speed.samples

    def _recheck_provisional_estimate(self, now: float) -> None:
        """Initialises a provisional estimate again if additional peers have reported, and they disagree with it."""
        reports = self._members_with_estimate()
        if len(reports) > self._initial_report_count:
            time_error_s = abs(self.run_s - self._estimate_run_s(reports, now))
            samples_error = abs(self.samples - lower_median(m.status.swarm_samples for m in reports))
            if (
                time_error_s > PROVISIONAL_S
                or samples_error > 2 * PROVISIONAL_S * self._swarm_per_s + self._samples_in_flight(reports)
            ):
                self._sync_with_swarm(now)
        self.is_provisional = len(reports) < REPORTS_FOR_MEDIAN_MIN and now < self._begun_at + PROVISIONAL_S

    def on_steps(self, own_samples: int, now: float, step_samples: float = 0.0) -> None:
        """Records our trainer's total sample count. `step_samples` is the number per step, or 0 if unknown."""
        self.speed.on_sample_count(own_samples, now, step_samples)

    def stop(self) -> None:
        """Records that this node has stopped training."""
        self._is_stepping = False

    def pause(self, now: float) -> None:
        """Stops the run time and the count of our own samples until `resume`."""
        self.advance(now, force=True)
        self.speed.initial_per_s = self.speed.per_s(now)
        self._is_stepping = False
        self._paused_at = now

    def resume(self, now: float) -> None:
        if self._paused_at is None:
            return
        self.advance(now, force=True)
        self.speed.restart(self.speed.samples, now)
        self._is_stepping = True
        self._paused_at = None
        self._resumed_at = now

    def on_stall(self, seconds: float) -> None:
        """Excludes `seconds` of process suspension from the estimate. Call this first when the process wakes up."""
        self._updated_at += seconds
        self.speed.on_stall(seconds)
        self._contributions.on_stall(seconds)
        self._membership.members.on_stall(seconds)
        if self._paused_at is None:
            self.record_frozen_time(seconds)

    def record_frozen_time(self, seconds: float) -> None:
        """Records that peers may have trained for `seconds` while our estimate was frozen."""
        self._frozen_s += seconds

    def advance(self, now: float, force: bool = False) -> bool:
        """Updates the estimate if an update is due or `force` is set. Returns whether it was updated."""
        elapsed_s = now - self._updated_at
        if elapsed_s < self._every_s and not force:
            return False
        self._updated_at = now
        size_factor = len(self._membership.members) / MEMBER_SAMPLE_SIZE
        self._every_s = min(ADVANCE_EVERY_S_MAX, ADVANCE_EVERY_S * max(1.0, size_factor))
        if not self.has_begun:
            self._copy_peer_estimates()
            return True
        sampled_members = [] if self._membership.cut_off_from else self._membership.random_members(MEMBER_SAMPLE_SIZE)
        peers = [member for member in sampled_members if has_estimate(member)]
        self._advance_run_time(peers, elapsed_s, now)
        self._contributions.run_s = self.run_s
        median_rate = lower_median(self._member_speeds(sampled_members, now, include_own=True))
        self._contributions.set_median_speed(median_rate, elapsed_s, self._is_stepping)
        if self.is_provisional:
            self._recheck_provisional_estimate(now)
        self._advance_samples(peers, elapsed_s, now)
        return True

    # -- Samples ---------------------------------------------------------------------------------------

    def _advance_samples(self, peers: list[Member], elapsed_s: float, now: float) -> None:
        """Recomputes the sample total from all members' counts, and corrects it towards the peers' median."""
        own_samples = self.speed.samples - self._own_samples_at_start
        unreported_samples = self.speed.samples_since_report(now) if self._is_stepping else 0
        swarm_per_s = self.speed.per_s(now) if self._is_stepping else 0.0
        self._contributions.count(elapsed_s, now)
        total = own_samples + self._contributions.samples  # includes members known only from our checkpoint
        swarm_per_s += self._contributions.per_s
        local_value = max(self.samples, self._samples_before_start + self._correction + total + unreported_samples)
        totals = local_value, *self._extrapolated_peer_totals(peers, swarm_per_s, now)
        median = lower_median(totals)
        self._swarm_per_s = swarm_per_s
        new_samples = swarm_per_s * elapsed_s
        dead_band = (DEAD_BAND_S + self.queued_s) * swarm_per_s + self._samples_in_flight(peers)
        self._supported_samples = median_high(totals) + dead_band
        correction = _correction_to(local_value, median, dead_band, new_samples)
        if correction:
            self._correction += correction
        else:
            decay = min(abs(self._correction), CORRECTION_DECAY * new_samples)
            self._correction -= math.copysign(decay, self._correction)
        reported = self._samples_before_start + self._correction + total
        self._own_samples_at_update = self.speed.samples
        self._confirmed_samples = max(self._confirmed_samples, reported)
        self.samples = max(self.samples, reported + unreported_samples)

    def _extrapolated_peer_totals(self, peers: list[Member], swarm_per_s: float, now: float) -> list[float]:
        """Returns the sample totals that these members have reported, extrapolated to `now`."""
        return [_reported_total(m) + self._contributions.age_s(m, now) * swarm_per_s for m in peers]

    def _samples_in_flight(self, peers: list[Member]) -> float:
        """Returns the number of samples that the swarm processes if every member takes one step.

        Two correct estimates may differ by this amount, because a step is reported only when it has finished.

        The lower median of the batch sizes is used, so that a single member cannot inflate this tolerance.
        """
        batch_sizes = [m.status.samples / m.status.step for m in peers if m.status.step > 0]
        return (self._membership.members.alive_count + 1) * lower_median(batch_sizes)

    def _member_speeds(self, sampled_members: list[Member], now: float, include_own: bool) -> list[float]:
        """Returns the reported speeds of the training members, plus this node's speed if `include_own` is set.

        If this node trains but has not measured its speed yet, as during a long first step, a single peer's speed is
        not returned, because it could be false.
        """
        rates = [m.status.samples_per_s for m in sampled_members if is_stepping(m)]
        if not include_own or not self._is_stepping:
            # We have no speed of our own to check the reports against, so keep the zeros, which make the median
            # conservative.
            return rates
        if self.speed.is_measured:
            rates.append(self.speed.per_s(now))
        known_rates = [rate for rate in rates if rate > 0]
        return known_rates if self.speed.is_measured or len(known_rates) > 1 else []

    def _members_with_estimate(self) -> list[Member]:
        return [m for m in self._membership.random_members(MEMBER_SAMPLE_SIZE) if has_estimate(m)]

    def _copy_peer_estimates(self) -> None:
        """Copies the peers' median estimate, before `begin`. Uses departed members if no live peer has an estimate."""
        joined_members = [
            member
            for member in self._membership.random_members(MEMBER_SAMPLE_SIZE)
            if member.status.phase != Phase.JOINING
        ]
        peers = self._members_with_estimate()
        self.samples = max(
            self._min_samples_and_run_s[0], lower_median(m.status.swarm_samples for m in peers or joined_members)
        )
        self.run_s = max(self._min_samples_and_run_s[1], lower_median(m.status.run_s for m in peers or joined_members))

    # -- Time ------------------------------------------------------------------------------------------

    @staticmethod
    def _estimate_run_s(members: list[Member], now: float) -> float:
        """Returns the lower median of the run times that members have sent us directly.

        With fewer than REPORTS_FOR_MEDIAN_MIN direct reports, forwarded reports are used too. These are out of date and
        therefore too low, so the upper quartile is returned instead of the median.
        """
        first_hand = [member for member in members if member.is_first_hand]
        if len(first_hand) >= REPORTS_FOR_MEDIAN_MIN:
            return lower_median(_run_s_now(member, now) for member in first_hand)
        run_times = sorted(_run_s_now(member, now) for member in members)
        return run_times[3 * (len(run_times) - 1) // 4]

    def _advance_run_time(self, peers: list[Member], elapsed_s: float, now: float) -> None:
        """Advances the run time, and corrects it towards the peers' median. Forwarded reports are too stale to use."""
        if self._paused_at is not None:
            return
        local_value = self.run_s + elapsed_s
        peer_run_times = [_run_s_now(m, now) for m in peers if m.is_first_hand and m.heard_at > self._resumed_at]
        behind_s = lower_median(peer_run_times) - local_value if self._frozen_s else 0.0
        if behind_s > RUN_DEAD_BAND_S:
            jump_s = min(behind_s, self._frozen_s)
            local_value += jump_s
            self._frozen_s -= jump_s
            self._contributions.skipped_to_s = local_value
        correction = _correction_to(
            local_value, lower_median((local_value, *peer_run_times)), RUN_DEAD_BAND_S + self.queued_s, elapsed_s
        )
        self.run_s = max(self.run_s, local_value + correction)

    # -- Checkpoints -----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns what is needed after a restart, as plain JSON."""
        # "without_own" is the sample total minus this node's samples.
        exact = {"without_own": self._confirmed_samples - self.speed.samples} if self.has_begun else {}
        return {"samples": self.samples, "run_s": self.run_s, **exact, **self._contributions.state_dict()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores `state`, before `begin`. Raises KeyError, TypeError or ValueError if it is malformed."""
        self._contributions.restore(state)
        self.samples, self.run_s = float(state["samples"]), float(state["run_s"])
        self._min_samples_and_run_s = self.samples, self.run_s
        self._saved_peer_samples = float(state["without_own"]) if "without_own" in state else None


def has_estimate(member: Member) -> bool:
    """Returns whether the member publishes an estimate. A provisional estimate may be wrong, and is not sent."""
    return is_alive_with_model(member) and member.status.swarm_samples > 0


def _reported_total(member: Member) -> int:
    """Returns the member's sample total. The placeholder 1 (see `status_fields`) is converted back to 0."""
    status = member.status
    return 0 if status.swarm_samples == 1 and status.samples == 0 else status.swarm_samples


def _run_s_now(member: Member, now: float) -> float:
    """Returns the member's run time, extrapolated to `now` unless the member is paused."""
    return member.status.run_s + (0.0 if member.status.phase == Phase.PAUSED else now - member.heard_at)


def _correction_to(local_value: float, median: float, tolerance: float, increment: float) -> float:
    """Returns the correction that moves `local_value` to within `tolerance` of `median`.

    `increment` is the value's normal increase in this update. The correction is clipped to [-increment / 2, increment],
    so that the value grows at between half and twice its normal rate.
    """
    if median > local_value + tolerance:
        return min(median - tolerance - local_value, increment)
    if median < local_value - tolerance:
        return -min(local_value - tolerance - median, 0.5 * increment)
    return 0.0
