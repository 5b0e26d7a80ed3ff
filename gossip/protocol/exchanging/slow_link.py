"""Tells a member early if its link is too slow for joining to help, and what would.

What counts is how often the link can average the whole model in the whole run. With IID data, members that do so only
once or twice end about where one machine alone would (analysis/bench/bandwidth.py --bits 0.005).
"""

from __future__ import annotations

import math

from gossip.protocol.interface.events import Effect, Emit

KIND = "link too slow"
BITS = 3.5  # that a member sends for each parameter that it averages: the mean of an offer and an answer
TOO_FEW, ENOUGH = 2, 8  # averagings of the whole model in a run
LASTING_S = 5.0  # a congestion window undershoots for a moment when it first meets a queue
TOO_LATE = 0.5  # progress from which the advice is of no use


class SlowLinkWatch:
    """Reports at most once."""

    def __init__(self, parameters: int) -> None:
        self._has_reported = False
        self._model_bytes, self._slow_since = parameters * BITS / 8, math.inf

    def check(self, bytes_per_s: float, run_s: float, progress: float, now: float) -> list[Effect]:
        """bytes_per_s: that the link allows; infinite if unknown. run_s: of the whole run, at its present speed."""
        is_slow = bytes_per_s * run_s < TOO_FEW * self._model_bytes
        self._slow_since = min(self._slow_since, now) if is_slow else math.inf
        if self._has_reported or now < self._slow_since + LASTING_S or progress >= TOO_LATE:
            return []
        times = bytes_per_s * run_s / self._model_bytes
        factor = math.ceil(ENOUGH / times)
        saw = f"at {_speed(bytes_per_s)}, this link averages the model only {times:.2g} times in the whole run"
        means = "unless members have different data, they will hardly beat one machine alone"
        advice = (
            f"an upload of {_speed(factor * bytes_per_s)}, a run {factor} times as long, or 1/{factor} of the trained "
            "parameters, as with frozen layers or LoRA"
        )
        self._has_reported = True
        return [Emit.finding(KIND, saw, means, advice)]


def _speed(bytes_per_s: float) -> str:
    """With two digits, as `--upload` takes it."""
    return f"{float(f'{8e-6 * bytes_per_s:.2g}'):g} mbit/s"
