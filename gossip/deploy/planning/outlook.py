"""Extrapolates a program's first steps (loop/look.py) to its whole run: the step's time, the signal and the movement.

Gradients get noisier as a model learns, and its weights move less. With the signal share f of rule/signal.py, the
movement m of rule/movement.py, the run's progress p, the recipe's steps so far t, and k members:

    1 / f - 1  grows with  (p + NOISE_OFFSET) ** NOISE_POWER
    m          falls with  t ** -MOVEMENT_POWER * k ** -MOVEMENT_MEMBERS_POWER

analysis/bench/plan_accuracy.py has the runs to which these numbers were fitted, and others on which they are checked.
"""

import itertools
import math
import statistics
from dataclasses import dataclass

from gossip.loop.look import Look
from gossip.node.contention import contention
from gossip.rule.config import GAIN

NOISE_OFFSET, NOISE_POWER = 0.02, 0.25  # a low power, since a swarm's higher rate keeps the signal up
MOVEMENT_POWER, MOVEMENT_MEMBERS_POWER = 0.6, 0.25
MOVEMENT_STEPS_MIN = 32  # in the first steps, the movement does not fall yet
RATE_POWER = 0.5  # during a warm-up, the movement grows less than the rate, since the weights grow too
# A few pairs of gradients say little, so a typical early share counts as further pairs.
TYPICAL_SHARE, TYPICAL_PAIRS = 0.35, 3.0
FIRST_PAIR_STEPS_MAX = 256  # a loop over arrays measures late, above all if it accumulates gradients
SHARE_LIMITS = 0.01, 0.99
COSINE_ERROR = 0.15  # of one pair
# At the ends of the range, the later noise and movement are off by this factor, or by its square if the look has seen
# next to nothing of the run. Half of that excess is gone once it has seen `SEEN_SHARE`.
SPREAD, SEEN_SHARE = 1.6, 0.03
WARM_UP_SHARE = 0.1  # of the look's steps, which are not timed. They compile, and fill caches.
TIMED_PARTS = 3  # the range of a step's time is that among so many parts of the look
STEP_SPREAD = 1.05  # and wider by this factor, since no machine keeps its speed exactly


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """One assumption on how a program's run goes on."""

    step_s: float
    contention: float  # see node/contention.py
    noise: float  # 1 / f - 1 at the end of the run; 0 if the program's gradients cannot be measured
    movement: float  # of one machine at its peak rate, if the law held from the first step on

    def signal_share(self, progress: float) -> float:
        return 1 / (1 + self.noise * _noise_growth(progress))

    def movement_at(self, recipe_steps: float, members: int, period: float) -> float:
        """Return the movement of members that average the model in `period` steps, after so many of the recipe's."""
        memory = (GAIN.movement_steps + min(period, GAIN.drift_period)) / (GAIN.movement_steps + 1)
        return (
            self.movement
            * _movement_decay(recipe_steps)
            * math.sqrt(memory)
            / math.pow(members, MOVEMENT_MEMBERS_POWER)
        )


def outlooks(look: Look, cores: int) -> tuple[Outlook, Outlook, Outlook]:
    """Return the likeliest outlook, a fast one and a slow one, for machines with so many cores."""
    step_s, parts_s = _step_times_s(look)
    shortest_s, longest_s = min(parts_s) / STEP_SPREAD, max(parts_s) * STEP_SPREAD
    spread = math.pow(SPREAD, 1 + SEEN_SHARE / (SEEN_SHARE + look.steps / look.total_steps))
    movement = _movement(look)
    likely = contention(cores - look.busy_cores, look.busy_cores, look.is_streamed)
    return (
        Outlook(step_s=step_s, contention=likely, noise=_noise(look), movement=movement),
        Outlook(step_s=shortest_s, contention=0.0, noise=_noise(look, -1) * spread, movement=movement / spread),
        Outlook(step_s=longest_s, contention=1.0, noise=_noise(look, 1) / spread, movement=movement * spread),
    )


def hides_gradients(look: Look) -> bool:
    """Return whether the program's members could not measure their signal, so that a further one adds nothing."""
    return look.scales_rate and not look.cosines and look.steps >= FIRST_PAIR_STEPS_MAX


def _step_times_s(look: Look) -> tuple[float, list[float]]:
    """Return the mean time of a step, with its share of any evaluations, and that in parts of the look."""
    warm_up = max(2, WARM_UP_SHARE * look.steps)
    points = look.points[min(len(look.points) - 2, sum(point.steps < warm_up for point in look.points)) :]
    marks = (points[0].steps + (look.steps - points[0].steps) * part / TIMED_PARTS for part in range(TIMED_PARTS))
    ends = dict.fromkeys([*(next(point for point in points if point.steps >= mark) for mark in marks), points[-1]])
    spans = [(points[0], points[-1]), *itertools.pairwise(ends)]
    times_s = [max(1e-6, (last.seconds - first.seconds) / (last.steps - first.steps)) for first, last in spans]
    return times_s[0], times_s[1:]


def _noise(look: Look, errors: int = 0) -> float:
    """Return `Outlook.noise`, if the look's signal share is higher by so many standard errors."""
    if hides_gradients(look):
        return 0.0
    pairs = [(step, cosine) for step, cosine in look.cosines if step >= look.steps / 3] or look.cosines
    count = len(pairs) + TYPICAL_PAIRS
    share = (sum(cosine for _, cosine in pairs) + TYPICAL_PAIRS * TYPICAL_SHARE) / count
    share = min(max(share + errors * COSINE_ERROR / math.sqrt(count), SHARE_LIMITS[0]), SHARE_LIMITS[1])
    step = statistics.fmean([step for step, _ in pairs] or [0])
    return (1 / share - 1) / _noise_growth(look.progress + step / look.total_steps)


def _movement(look: Look) -> float:
    """Return `Outlook.movement`, from the look's second half. During a warm-up, the weights move slower."""
    peak_rate = max(look.peak_rate, *(point.rate for point in look.points))
    first_step = look.progress * look.total_steps
    movements = [
        point.movement
        * math.pow(peak_rate / point.rate if point.rate > 0 else 1.0, RATE_POWER)
        / _movement_decay(first_step + point.steps)
        for point in look.points
        if point.steps >= look.steps / 2 and point.movement
    ]
    return statistics.median(movements or [0.0])


def _noise_growth(progress: float) -> float:
    return math.pow((progress + NOISE_OFFSET) / (1 + NOISE_OFFSET), NOISE_POWER)


def _movement_decay(recipe_steps: float) -> float:
    return math.pow(max(MOVEMENT_STEPS_MIN, recipe_steps), -MOVEMENT_POWER)
