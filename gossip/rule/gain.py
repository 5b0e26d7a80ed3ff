"""Decides the *gain*: the factor by which a member of a swarm can raise a learning rate that suits one machine.

Exchanges keep the mean of the k members' models, so one member's step moves that mean k times less than it would move a
lone machine. The gain makes up for that, as far as three bounds allow:

    gain = max(floor, min(ceiling, ramp, movement limit))

The *ceiling* follows the members that train, are averaged in time, and stay close. The *ramp* approaches it gradually.
The *movement limit* keeps the weights from changing too fast, which happens if the rate is high already, the batch is
large, or the member drifts for long between exchanges. The *floor* is 1, except in a member's first steps.
"""

from __future__ import annotations

import math
from typing import NamedTuple

RAMP_PROGRESS_MAX = 0.5  # the ramp takes at most this share of the run, and at most RAMP_STEPS_MAX of a member's steps
RAMP_STEPS_MAX = 500
# The floor reaches 1 after this many steps, or at this progress of a run that is shorter.
FLOOR_STEPS, FLOOR_PROGRESS = 100, 0.25
# The largest movement (movement.py) in a long run. At 0.14, too high a rate ruins a convnet and a young transformer.
MOVEMENT_MAX = 0.1
# Members whose values differ by this share of the weights' size count less, and from twice as much not at all. Swarms
# on fast links stay below 0.1. Members with classes of their own can be much further apart without moving fast.
GAP_MAX = 0.2
SHORT_RUN_STEPS = 60  # a run of this many steps on each member may move twice as fast, since it has little time


class Tolerance(NamedTuple):
    """How a kind of optimizer copes with a raised rate."""

    power: float  # the ceiling is the number of members to this power
    # The ramp takes this share of all members' steps. A warm-up that follows the swarm's progress is k times shorter on
    # each member, and a high rate does lasting harm in the first steps.
    ramp_share: float
    decay_share: float  # the allowed movement falls to 0 in this last share of the run


SGD = Tolerance(1.0, 0.1, 1.0)  # the linear rule of Goyal et al. 2017, arXiv 1706.02677; also for unknown optimizers
DAMPED_SGD = Tolerance(1.0, 0.025, 0.4)  # the built-in trainer shortens the steps that would overshoot
# Adam divides a step by the member's own noisy gradients, and averaging then cancels that noise. So the power 1 only
# equals the square-root rule of synchronous training (Malladi et al. 2022, arXiv 2205.10287), and 3/2 its linear rule.
# At 1, members stay behind synchronous training, since the ramp and late averaging cost progress too.
ADAM = Tolerance(4 / 3, 0.05, 1.0)


def averaged_members(members: int, period: float, longest_period: float, gap: float = 0.0) -> float:
    """Return how many of the training members reduce this member's noise, 1 or more.

    Models drift apart with the rate times the root of the period. This bound keeps them as close as members are that
    have the `longest_period` and an unscaled rate (compare the effective neighbours of Vogels et al. 2022, arXiv
    2301.02151).

    Args:
        members: The members that train, this one included.
        period: The steps until all of a step's changes have been averaged; infinite without exchanges.
        longest_period: The period from which the result is 1.
        gap: The rms difference from peers' values, relative to the weights' size.
    """
    in_time = max(1.0, min(members, math.sqrt(longest_period / period)))
    return in_time - (in_time - 1) * min(1.0, max(0.0, gap / GAP_MAX - 1))


def ceiling(members: float, tolerance: Tolerance) -> float:
    """Return the largest gain of that many members."""
    return members**tolerance.power


def movement_limit(movement: float, progress: float, run_steps: float, tolerance: Tolerance) -> float:
    """Return the gain at which a member would move as fast as it may. That speed falls to 0 by the end of the run.

    Args:
        movement: The member's movement at a gain of 1; 0 if unknown.
        progress: The run's progress, 0 to 1.
        run_steps: The steps that the member makes in the whole run; may be infinite.
        tolerance: The optimizer's.
    """
    decay = min(1.0, (1 - progress) / tolerance.decay_share)
    allowed = MOVEMENT_MAX * (1 + SHORT_RUN_STEPS / run_steps) * decay
    return allowed / movement if movement else math.inf


def floor(members: float, steps: int, progress: float) -> float:
    """Return the lowest gain. It begins at 1 / `members`, which undoes the shortening of a warm-up, and rises to 1."""
    return min(1.0, max(1 / members, steps / FLOOR_STEPS, progress / FLOOR_PROGRESS))


class Ramp:
    """Follows the ceiling gradually, from 0. It rises with the square of the steps, so most slowly at first."""

    def __init__(self) -> None:
        self.value = 0.0

    def advance(self, target: float, members: int, tolerance: Tolerance, steps: int, progress_made: float) -> None:
        """Move towards `target`, as far as this member's `steps` and the run's progress during them allow."""
        share = max(steps / RAMP_STEPS_MAX, progress_made / min(RAMP_PROGRESS_MAX, tolerance.ramp_share * members))
        change = share * math.sqrt(ceiling(members, tolerance))
        root = math.sqrt(self.value)
        self.value = min(max(target, max(0.0, root - change) ** 2), (root + change) ** 2)
