"""One run of bandwidth.py: its settings, the link that its budget gives, and its figures."""

from __future__ import annotations

import math
from typing import NamedTuple

DELAY_S = 0.003  # one way
CONTROL_BYTES_PER_S = 3000  # that a link carries beside the budget, for membership and progress


class Setting(NamedTuple):
    """steps: of each member. bits: the budget for each parameter and step. step_s: how long a step takes."""

    task: str
    split: str
    method: str
    steps: int
    rate: float
    seed: int
    bits: float = math.inf
    members: int = 4
    step_s: float = 0.02

    def upload_bytes_per_s(self, parameters: int) -> float:
        return self.bits * parameters / 8 / self.step_s + CONTROL_BYTES_PER_S

    def costs(self, parameters: int, steps_made: float, sent: float, seconds: float) -> dict[str, float]:
        """The figures of a run beside its quality. steps_made, sent: of a member.

        Bits are for the planned steps. Members that learn late of the run's end make more, at almost no learning rate.
        """
        bits = 8 * sent / parameters / self.steps
        return {"bits": bits, "MB": sent / 1e6, "seconds": seconds, "steps_made": steps_made}
