"""Measures the speed of this node's trainer, and estimates what it has done since its last report."""

from __future__ import annotations

from collections import deque

SPEED_OVER_S = 5.0  # time window of the measurement: a single report of a slow node says little about its speed
LONG_STEP_S = 0.1  # each step that takes as long is counted at once


class Speed:
    """Samples per second, measured between reports of the trainer."""

    def __init__(self) -> None:
        self.initial_per_s = 0.0  # samples per second, used until there is a measurement
        self.samples = 0
        self._at = self._gap_s = 0.0  # time of the last report, and between the last two
        self._step_samples = 0.0  # samples in one step, where known
        self._is_single = False  # the last report was of one step
        self.is_measured = False  # stays true after a pause: `initial_per_s` is then the speed measured before it
        self._reports: deque[tuple[float, int]] = deque()  # (time, samples) of reports within SPEED_OVER_S

    def restart(self, samples: int, now: float) -> None:
        self.samples, self._at, self._gap_s = samples, now, 0.0
        self._reports = deque([(now, samples)])

    def on_count(self, samples: int, now: float, step_samples: float = 0.0) -> None:
        self.is_measured, self._step_samples = True, step_samples
        self._is_single = samples - self.samples <= step_samples
        self._gap_s, self._at, self.samples = now - self._at, now, samples
        while len(self._reports) > 1 and self._reports[1][0] <= now - SPEED_OVER_S:
            self._reports.popleft()
        if not self._reports or now - self._reports[-1][0] >= SPEED_OVER_S / 10:
            self._reports.append((now, samples))

    def on_stall(self, seconds: float) -> None:
        """This process stood still for so long: the trainer was no slower for that."""
        self._at += seconds
        self._reports = deque((at + seconds, samples) for at, samples in self._reports)

    @property
    def has_long_steps(self) -> bool:
        """Does the trainer report each single step, and rarely?"""
        return self._is_single and self._gap_s >= LONG_STEP_S

    def per_s(self, now: float) -> float:
        """Returns the samples per second over the last SPEED_OVER_S; falls towards 0 while no reports arrive."""
        if not self._reports:
            return self.initial_per_s
        since, before = self._reports[0]
        elapsed_s = self._at - since
        if elapsed_s <= 0:
            return self.initial_per_s
        is_silent = now - self._at > max(SPEED_OVER_S, 2 * elapsed_s)
        return (self.samples - before) / (now - since if is_silent else elapsed_s)

    def since_report(self, now: float) -> float:
        """Returns an estimate of the samples since the last report, without those of the step that is under way.

        At most one reporting interval's worth: a trainer that reports each step has none to add.
        """
        return max(0.0, min(now - self._at, self._gap_s) * self.per_s(now) - self._step_samples)
