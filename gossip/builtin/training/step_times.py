"""Measures the built-in trainer's steps between two reports."""

import statistics
import time


class StepTimes:
    """Records each step's loss, CPU time and wall time, including any work between steps."""

    def __init__(self) -> None:
        self.seconds = 0.0  # wall time of the steps since the last `take`
        self._last = time.perf_counter()
        self._gaps: list[float] = []
        self._losses: list[float] = []
        self._loss = 0.0  # the last reported mean loss
        self._cpu_s = 0.0

    def restart(self) -> None:
        self._last = time.perf_counter()

    def on_step(self, loss: float, cpu_s: float) -> float:
        """Record a step, and return the time since the last step."""
        now = time.perf_counter()
        gap = now - self._last
        self._last = now
        self.seconds += gap
        self._gaps.append(gap)
        self._losses.append(loss)
        self._cpu_s += cpu_s
        return gap

    def take(self) -> tuple[float, float, float]:
        """Return the mean loss, median wall time, and mean CPU time of a step since the last call.

        Without a step in between, the loss is that of the last call, and the times are 0.
        """
        if not self._gaps:
            return self._loss, 0.0, 0.0
        self._loss = statistics.fmean(self._losses)
        summary = self._loss, statistics.median(self._gaps), self._cpu_s / len(self._gaps)
        self._gaps.clear()
        self._losses.clear()
        self._cpu_s = self.seconds = 0.0
        return summary
