"""Describes one run of the bandwidth benchmark, and converts between its bit budget and bytes."""

from __future__ import annotations

import math
from typing import NamedTuple

DELAY_S = 0.003  # one-way latency
CONTROL_BYTES_PER_S = 3000  # bandwidth on top of the budget, for membership and progress messages


class Setting(NamedTuple):
    """The settings of one run.

    Attributes:
        steps: The planned number of steps of each member.
        rate: The peak learning rate.
        bits: The communication budget, in bits per parameter and step.
        step_s: The duration of a step in seconds.
    """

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
        """Return the upload bandwidth that the budget allows for a model of this size."""
        return self.bits * parameters / 8 / self.step_s + CONTROL_BYTES_PER_S

    def costs(self, parameters: int, steps_made: float, bytes_sent: float, seconds: float) -> dict[str, float]:
        """Return a run's cost metrics, given one member's steps and bytes.

        "bits" is the bits sent per parameter and planned step. `steps_made` may exceed the planned steps if a member
        learns late that the run has ended. Those extra steps have a learning rate near 0, so they are not counted.
        """
        bits = 8 * bytes_sent / parameters / self.steps
        return {"bits": bits, "MB": bytes_sent / 1e6, "seconds": seconds, "steps_made": steps_made}
