"""Measures the throughput of this node's trainer, and estimates the samples processed since its last report."""

from __future__ import annotations

from collections import deque

WINDOW_S = 5.0  # the speed is averaged over this time, because a single report is too noisy on a slow node
LONG_STEP_S = 0.1  # after a step that takes at least this long, the run's progress is updated immediately


class Speed:
    """Samples per second, measured between reports of the trainer."""

    def __init__(self) -> None:
        self.initial_per_s = 0.0  # samples per second, used until there is a measurement
        self.samples = 0  # the trainer's total sample count at its last report
        self._last_report_at = 0.0
        self._report_interval_s = 0.0  # time between the last two reports
        self._step_samples = 0.0  # samples per step; 0 if unknown
        self._was_single_step = False  # whether the last report covered a single step
        # Whether the trainer has ever reported. This stays true after a pause, when `initial_per_s` holds the speed
        # from before the pause.
        self.is_measured = False
        self._reports: deque[tuple[float, int]] = deque()  # (time, samples) of reports within WINDOW_S

    def restart(self, samples: int, now: float) -> None:
        self.samples = samples
        self._last_report_at = now
        self._report_interval_s = 0.0
        self._reports = deque([(now, samples)])

    def on_sample_count(self, samples: int, now: float, step_samples: float = 0.0) -> None:
        """Records the trainer's total sample count. `step_samples` is the number per step, or 0 if unknown."""
        self.is_measured = True
        self._step_samples = step_samples
        self._was_single_step = samples - self.samples <= step_samples
        self._report_interval_s = now - self._last_report_at
        self._last_report_at = now
        self.samples = samples
        while len(self._reports) > 1 and self._reports[1][0] <= now - WINDOW_S:
            self._reports.popleft()
        if not self._reports or now - self._reports[-1][0] >= WINDOW_S / 10:
            self._reports.append((now, samples))

    def on_stall(self, seconds: float) -> None:
        """Excludes `seconds` of process suspension from the measurement."""
        self._last_report_at += seconds
        self._reports = deque((at + seconds, samples) for at, samples in self._reports)

    @property
    def has_long_steps(self) -> bool:
        """Whether steps are so slow that the trainer reports each one separately."""
        return self._was_single_step and self._report_interval_s >= LONG_STEP_S

    def per_s(self, now: float) -> float:
        """Returns the samples per second over the last WINDOW_S; falls towards 0 while no reports arrive."""
        if not self._reports:
            return self.initial_per_s
        start_time, start_samples = self._reports[0]
        elapsed_s = self._last_report_at - start_time
        if elapsed_s <= 0:
            return self.initial_per_s
        is_silent = now - self._last_report_at > max(WINDOW_S, 2 * elapsed_s)
        return (self.samples - start_samples) / (now - start_time if is_silent else elapsed_s)

    def samples_since_report(self, now: float) -> float:
        """Returns an estimate of the samples in the steps that have finished since the last report.

        The estimate covers at most one reporting interval, and excludes the step in progress. It is therefore 0 for a
        trainer that reports every step.
        """
        return max(0.0, min(now - self._last_report_at, self._report_interval_s) * self.per_s(now) - self._step_samples)
