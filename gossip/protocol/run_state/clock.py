"""The swarm's clock: one member's estimate of the samples that all members have trained on, and of the run time.

The sample count is a grow-only sum: each member raises its own count, the counts spread with the membership messages,
and those of members that died or left remain. Delayed messages only make the sum lag. Only finished steps count.

Two rules protect the clock against false reports. A member's claim is accepted only as far as it is plausible
(contributions.py). And a clock that deviates from the median of the others' clocks is pulled towards it: it runs at
most twice and at least half as fast as the swarm trains, and never backwards. Differences of up to one step per member
are not corrected, because steps may take a minute.

Time in which this process was suspended, or waited alone, counts only as far as the others report that they trained.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from gossip.protocol.interface.messages import COUNT_MAX, Phase
from gossip.protocol.members.member import is_stepping
from gossip.protocol.members.membership import Member, Membership, is_trained
from gossip.protocol.run_state.contributions import ASKED, PLAUSIBLE, Contributions, lower_median
from gossip.protocol.run_state.speed import Speed

ADVANCE_EVERY_S = 0.1  # between two recounts
# In a larger swarm recounts are rarer, down to one per second, and medians use a random sample of the members.
ADVANCE_EVERY_S_MAX = 1.0
DEAD_BAND_S = 0.5  # seconds of the swarm's work: a clock closer than this to the median follows its own sum
RUN_DEAD_BAND_S = 0.3  # the same for the run time: the age of a first-hand reading, a recount and a one-way delay
# Rate, as a fraction of the swarm's speed, at which past corrections are undone while the clock is near the median.
# Otherwise corrections caused by delayed reports while a swarm of 64 formed would stay for good (2 % at 60 s).
RETURN = 0.1
# With fewer than MAJORITY reports, a single false one can decide the median. A newcomer that began with so few
# publishes no clock for up to PROVISIONAL_S, and resets it if later reports differ by more than that time.
MAJORITY = 3
PROVISIONAL_S = 5.0
# A clock is published after this run time even without samples. That is well before PROVISIONAL_S, so that a newcomer
# whose first report was false gets another one in time.
FIRST_READING_S = 1.0


class SwarmClock:
    """One member's clock: call `begin` when it starts to train, and `advance` as time passes. Never goes back."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.speed = Speed()
        self._others = Contributions(membership)
        self.samples = 0.0  # total samples trained on by all members
        self._reported = 0.0  # `samples` without the estimate for the time since our trainer's last report
        self._own_reported = 0  # our own count when `_reported` was computed
        self.run_s = 0.0  # how long the run has gone on, without pauses
        self.queued_s = 0.0  # how long the others' readings may have waited in full links, which makes them seem late
        self._offset = 0.0  # samples trained on before our clock began to count
        self._correction = 0.0  # accumulated correction towards the median
        self._own_base = 0
        self._every_s = ADVANCE_EVERY_S
        self._swarm_per_s = 0.0
        self._floor = (0.0, 0.0)  # samples and run time that were read before a restart
        self._without_own: float | None = None  # the checkpoint's sample total, minus our own count
        self.has_begun = False
        self._begun_at = 0.0
        self._begun_from = 0  # how many reports the clock began with
        self.is_provisional = False  # too few reports yet, see MAJORITY
        self._is_stepping = False
        self._paused_at: float | None = None
        self._resumed_at = -math.inf
        self._missed_s = 0.0  # time in which others may have trained without us; limits a jump of the run time
        self._at = 0.0

    def samples_with(self, own_samples: int) -> float:
        """Returns `samples` for a caller that knows our own count, so that it need not be estimated."""
        return self._reported + own_samples - self._own_reported if self.has_begun else self.samples

    def has_reached(self, samples: int) -> bool:
        """Returns whether the total has reached `samples`.

        Ours count only once reported, in case the trainer stalls.
        """
        return (self._reported if self.has_begun else self.samples) >= samples

    def samples_per_s(self, now: float) -> float:
        """Returns the swarm's throughput. In a small swarm, a member of unknown speed is assumed to match ours."""
        members = self._membership.members
        own = self.speed.per_s(now)
        if self._membership.cut_off_from:
            return own
        if len(members) > ASKED:
            return self._swarm_per_s
        return own + sum(self._others.believed_rate(m) or own for m in members.values() if is_stepping(m))

    def samples_by(self, now: float) -> float:
        """Returns an estimate of `samples` at `now`, without a recount."""
        return self.samples + (now - self._at) * self._swarm_per_s

    @property
    def possible_per_s(self) -> float:
        """The highest plausible samples per second of one member; 0 while it is unknown."""
        return PLAUSIBLE * self._others.ordinary_per_s

    def status_fields(self, now: float) -> dict[str, Any]:
        """Returns the clock's fields of our status. `swarm_samples` is 0 while the clock has no reading.

        It is at least 1 after FIRST_READING_S: the first step may take a minute, and newcomers need somebody's clock.
        """
        if not self.has_begun:
            return {"swarm_samples": min(int(self.samples), COUNT_MAX), "run_s": self.run_s}
        has_reading = not (self.is_provisional or (self._is_stepping and self._others.are_unjudged))
        min_reading = 1 if self.run_s > FIRST_READING_S else 0
        reading = max(int(self.samples), min_reading) if has_reading else 0
        swarm = {"swarm_samples": min(reading, COUNT_MAX), "run_s": self.run_s}
        rate = self.speed.per_s(now) if self._is_stepping else 0.0
        return swarm | {"samples": self.speed.samples, "samples_per_s": min(rate, 1e11)}

    def told(self) -> tuple[float, float] | None:
        """Returns the lower medians of the trained members' samples and run times; None without such members."""
        trained = self._trained()
        if not trained:
            return None
        samples = lower_median(member.status.swarm_samples for member in trained)
        return samples, lower_median(member.status.run_s for member in trained)

    # -- Inputs ----------------------------------------------------------------------------------------

    def begin(self, own_samples: int, now: float) -> None:
        """Sets the clock to the lower median of the trained members' clocks, or to its own last reading without any.

        Each member's contribution is counted from the same reports on, so nothing counts twice. Calling `begin` again
        never sets the clock back.
        """
        if self.has_begun:
            self._floor = self.samples, self.run_s
        elif self._without_own is not None:  # the checkpoint knows our own count, which the clock had only guessed
            saved = self._floor[0]
            exact = self._without_own + own_samples
            self._floor = exact, self._floor[1]
            self.samples = self.samples if self.samples > saved else exact
        self.speed.restart(own_samples, now)
        self._take_over(now)
        self.has_begun = self._is_stepping = True
        # A reading from our own checkpoint can be trusted, and members that are behind it need it at once.
        is_own = 0 < self._floor[0] == self.samples
        self.is_provisional = 0 < self._begun_from < MAJORITY and not is_own
        self._at = self._begun_at = now

    def _take_over(self, now: float) -> None:
        trained = self._trained()
        self._begun_from = len(trained)
        rates = self._rates(self._membership.panel(ASKED), now, own=self.has_begun)
        told = [rate for rate in rates if rate > 0]
        # A single report is not used, since it may be false.
        self.speed.initial_per_s = lower_median(told) if len(told) > 1 else 0.0
        self._others.ordinary_per_s = lower_median(rates) if len(rates) > 1 else 0.0
        if trained:
            self.run_s = self._others.run_s = max(self._floor[1], self._run_s_of(trained, now))
            swarm_per_s = sum(map(self._others.believed_rate, trained))
            self.samples = max(self._floor[0], lower_median(self._read(trained, swarm_per_s, now)))
            self._others.begin_anew(now)
        else:  # what we last heard, from members that are gone by now
            self.samples = max(self._floor[0], self.samples)
            self.run_s = max(self._floor[1], self.run_s)
            self._others.run_s = self.run_s
            self._others.begin(now)
        self._offset = self.samples - self._others.samples
        self._reported = self.samples
        self._correction = 0.0
        self._own_base = self._own_reported = self.speed.samples

    def _correct_start(self, now: float) -> None:
        """Sets a newcomer's clock anew where it began with the reports of one or two members and others differ."""
        reports = self._trained()
        if len(reports) > self._begun_from:
            off_s = abs(self.run_s - self._run_s_of(reports, now))
            off = abs(self.samples - lower_median(m.status.swarm_samples for m in reports))
            if off_s > PROVISIONAL_S or off > 2 * PROVISIONAL_S * self._swarm_per_s + self._under_way(reports):
                self._take_over(now)
        self.is_provisional = len(reports) < MAJORITY and now < self._begun_at + PROVISIONAL_S

    def on_steps(self, own_samples: int, now: float, step_samples: float = 0.0) -> None:
        """Records our trainer's total sample count. `step_samples` is the number per step, or 0 if unknown."""
        self.speed.on_count(own_samples, now, step_samples)

    def stop(self) -> None:
        """Records that this node has stopped training."""
        self._is_stepping = False

    def pause(self, now: float) -> None:
        """Stops the run time and the count of our own samples until `resume`."""
        self.advance(now, at_once=True)
        self.speed.initial_per_s = self.speed.per_s(now)
        self._is_stepping = False
        self._paused_at = now

    def resume(self, now: float) -> None:
        if self._paused_at is None:
            return
        self.advance(now, at_once=True)
        self.speed.restart(self.speed.samples, now)
        self._is_stepping = True
        self._paused_at = None
        self._resumed_at = now

    def on_stall(self, seconds: float) -> None:
        """Discounts a suspension of this process that has just ended. Call it before passing the new time anywhere."""
        self._at += seconds
        self.speed.on_stall(seconds)
        self._others.on_stall(seconds)
        self._membership.members.on_stall(seconds)
        if self._paused_at is None:
            self.on_missed(seconds)

    def on_missed(self, seconds: float) -> None:
        """Records that others may have trained for `seconds` while our run time was stopped."""
        self._missed_s += seconds

    def advance(self, now: float, at_once: bool = False) -> bool:
        """Recounts if it is time to, or `at_once`. Returns whether it did."""
        elapsed_s = now - self._at
        if elapsed_s < self._every_s and not at_once:
            return False
        self._at = now
        crowd = len(self._membership.members) / ASKED
        self._every_s = min(ADVANCE_EVERY_S_MAX, ADVANCE_EVERY_S * max(1.0, crowd))
        if not self.has_begun:
            self._follow_others()
            return True
        asked = [] if self._membership.cut_off_from else self._membership.panel(ASKED)
        trained = [member for member in asked if has_reading(member)]
        self._advance_run(trained, elapsed_s, now)
        self._others.run_s = self.run_s
        median_rate = lower_median(self._rates(asked, now, own=True))
        self._others.judge_by(median_rate, elapsed_s, self._is_stepping)
        if self.is_provisional:
            self._correct_start(now)
        self._advance_samples(trained, elapsed_s, now)
        return True

    # -- Samples ---------------------------------------------------------------------------------------

    def _advance_samples(self, trained: list[Member], elapsed_s: float, now: float) -> None:
        own = self.speed.samples - self._own_base
        guess = self.speed.since_report(now) if self._is_stepping else 0
        swarm_per_s = self.speed.per_s(now) if self._is_stepping else 0.0
        self._others.count(elapsed_s, now)
        total = own + self._others.samples  # including members that we only met before a restart
        swarm_per_s += self._others.per_s
        here = max(self.samples, self._offset + self._correction + total + guess)
        median = lower_median((here, *self._read(trained, swarm_per_s, now)))
        self._swarm_per_s = swarm_per_s
        done = swarm_per_s * elapsed_s
        dead_band = (DEAD_BAND_S + self.queued_s) * swarm_per_s + self._under_way(trained)
        correction = _correction_to(here, median, dead_band, done)
        self._correction += correction or -math.copysign(min(abs(self._correction), RETURN * done), self._correction)
        reported = self._offset + self._correction + total
        self._own_reported = self.speed.samples
        self._reported = max(self._reported, reported)
        self.samples = max(self.samples, reported + guess)

    def _read(self, trained: list[Member], swarm_per_s: float, now: float) -> list[float]:
        """Returns what the clocks of these members read now."""
        return [_reading(m) + self._others.age_s(m, now) * swarm_per_s for m in trained]

    def _under_way(self, trained: list[Member]) -> float:
        """Returns the samples in one step of every member. Correct clocks may differ by that, since reports lag.

        The lower median of the batch sizes is used, so that a single member cannot inflate this tolerance.
        """
        steps = [m.status.samples / m.status.step for m in trained if m.status.step > 0]
        return (self._membership.members.living + 1) * lower_median(steps)

    def _rates(self, asked: list[Member], now: float, own: bool) -> list[float]:
        """Returns the reported speeds of the members that train, and ours if `own` is set.

        While ours is unknown, as in a long first step, at least two reports are required, since one may be false.
        """
        rates = [m.status.samples_per_s for m in asked if is_stepping(m)]
        if not own or not self._is_stepping:
            return rates  # a newcomer cannot compare them with its own speed, so those that are still 0 count too
        if self.speed.is_measured:
            rates.append(self.speed.per_s(now))
        known = [rate for rate in rates if rate > 0]
        return known if self.speed.is_measured or len(known) > 1 else []

    def _trained(self) -> list[Member]:
        return [m for m in self._membership.panel(ASKED) if has_reading(m)]

    def _follow_others(self) -> None:
        """Before `begin`: follows the clocks of trained members or, without any, of those that have left."""
        known = [member for member in self._membership.panel(ASKED) if member.status.phase != Phase.JOINING]
        trained = self._trained()
        self.samples = max(self._floor[0], lower_median(m.status.swarm_samples for m in trained or known))
        self.run_s = max(self._floor[1], lower_median(m.status.run_s for m in trained or known))

    # -- Time ------------------------------------------------------------------------------------------

    @staticmethod
    def _run_s_of(members: list[Member], now: float) -> float:
        """Returns the lower median of the directly reported run times.

        If there are too few, returns the upper quartile of all run times, because relayed reports lag behind.
        """
        first_hand = [member for member in members if member.is_first_hand]
        if len(first_hand) >= MAJORITY:
            return lower_median(_run_s_now(member, now) for member in first_hand)
        told = sorted(_run_s_now(member, now) for member in members)
        return told[3 * (len(told) - 1) // 4]

    def _advance_run(self, trained: list[Member], elapsed_s: float, now: float) -> None:
        """Advances the run time, pulling it towards the median of direct reports. Relayed reports are too old."""
        if self._paused_at is not None:
            return
        here = self.run_s + elapsed_s
        read = [_run_s_now(m, now) for m in trained if m.is_first_hand and m.heard_at > self._resumed_at]
        behind_s = lower_median(read) - here if self._missed_s else 0.0
        if behind_s > RUN_DEAD_BAND_S:
            jump_s = min(behind_s, self._missed_s)
            here += jump_s
            self._missed_s -= jump_s
        correction = _correction_to(here, lower_median((here, *read)), RUN_DEAD_BAND_S + self.queued_s, elapsed_s)
        self.run_s = max(self.run_s, here + correction)

    # -- Checkpoints -----------------------------------------------------------------------------------

    def notes(self) -> dict[str, Any]:
        """Returns what is needed after a restart, as plain JSON."""
        exact = {"without_own": self._reported - self.speed.samples} if self.has_begun else {}
        return {"samples": self.samples, "run_s": self.run_s, **exact, **self._others.notes()}

    def restore(self, notes: Mapping[str, Any]) -> None:
        """Restores `notes`, before `begin`. Raises KeyError, TypeError or ValueError if they are malformed."""
        self._others.restore(notes)
        self.samples, self.run_s = float(notes["samples"]), float(notes["run_s"])
        self._floor = self.samples, self.run_s
        self._without_own = float(notes["without_own"]) if "without_own" in notes else None


def has_reading(member: Member) -> bool:
    """Returns whether the member publishes a clock. A provisional clock is not published, since it may be wrong."""
    return is_trained(member) and member.status.swarm_samples > 0


def _reading(member: Member) -> int:
    """Returns the member's sample total. The placeholder 1 (see `status_fields`) is converted back to 0."""
    status = member.status
    return 0 if status.swarm_samples == 1 and status.samples == 0 else status.swarm_samples


def _run_s_now(member: Member, now: float) -> float:
    """Returns the member's run time, extrapolated to `now` unless the member is paused."""
    return member.status.run_s + (0.0 if member.status.phase == Phase.PAUSED else now - member.heard_at)


def _correction_to(here: float, median: float, band: float, progress: float) -> float:
    """Returns the correction that moves `here` to within `band` of `median`, clipped to [-progress / 2, progress]."""
    if median > here + band:
        return min(median - band - here, progress)
    if median < here - band:
        return -min(here - band - median, 0.5 * progress)
    return 0.0
