"""Decides how far a member can raise a rate that suits one machine, and what its steps are then worth.

Exchanges keep the mean of the k members' models, so one member's step moves that mean k times less than it would move a
lone machine. The *gain*, a factor on the learning rate, makes up for that as far as averaging removes noise. With the
signal share f of signal.py, n members have the gradients of

    r(n) = n / (1 + (n - 1) f)

machines (AdaScale, Johnson et al. 2020, arXiv 2007.05105). The *worth* is the number of the recipe's steps that one
step of every member replaces. Of the members, n are averaged soon enough to bear a higher rate, and m >= n soon enough
to reduce each other's noise:

    gain  = max(1, min(n, r(n)^2, movement limit, rise))
    worth = min(n, gain, sqrt(gain r(n))) sqrt(r(m) / r(n)) / (1 + heterogeneity^2),
            but at least 1, and no more than `worth_for_length`

Members that the gain leaves unused still remove noise. So the worth is multiplied by the cube root of m / (4 gain), if
that is above 1, but by at most r(m). Here m counts only with 1 - heterogeneity.

Without Adam, the worth has n - (n - 1) f in place of its first n. That matters for two members with large batches.
With Adam, the gain is then raised by up to min(n, 1 + heterogeneity), as far as movement and rise allow.

Adam bears a higher gain while exchanges look ahead. If the period makes the movement's window w times as long, its
limit is w^0.6 times as high, and the worth at most 1 + (k - 1) / w^0.4. With outer momentum mu, the bounds n and r(n)^2
are divided by sqrt(1 - mu), up to their values for k.

AdaScale takes r for both, which wastes time if the recipe's rate is low. A gain above r helps less than in proportion,
so only its root counts. These powers are empirical.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from gossip.rule.config import GAIN, GainConfig


class Situation(NamedTuple):
    """What a member knows about its swarm and its own steps."""

    members: int  # those that train, this one included
    period: float  # the steps until all of a step's changes have been averaged; infinite without exchanges
    signal_share: float
    progress: float = 0.0  # of the run, 0 to 1
    is_adam: bool = False
    movement: float = 0.0  # see movement.py; 0 if unknown
    run_steps: float = math.inf  # the steps that this member makes in the whole run
    recipe_steps: float = math.inf  # those that one machine would make
    speed: float = 1.0  # this member's, divided by the members' mean
    heterogeneity: float = 0.0
    top_weight: float = 1.0  # the largest weight of any member's data, if the gain has to leave room for that
    rise: float = math.inf  # see `risen`
    outer_momentum: float = 0.0  # mu, see outer_momentum.py
    looks_ahead: bool = False  # see look_ahead.py


class Gain(NamedTuple):
    """A member's gain and worth, and the name of the bound that decided the gain."""

    gain: float = 1.0
    worth: float = 1.0
    bound: str = "members"
    reserved: float = 1.0  # the part of the gain that only the weights of members' data may use


def decide(situation: Situation, config: GainConfig = GAIN) -> Gain:
    """Return the gain and the worth, each 1 or more."""
    close = _averaged_members(situation, config.drift_period)
    power = 1 + situation.is_adam * config.adam_extra_power * (1 - situation.progress)
    allowed_movement = config.movement_max * (1 + config.short_run_steps / situation.run_steps)
    shortening, worth_max = 1.0, math.inf
    if situation.is_adam and situation.looks_ahead:  # only such members bear more than the bounds allow otherwise
        window = _longer_window(situation.period, config)
        allowed_movement *= window**config.adam_movement_power
        worth_max = 1 + (situation.members - 1) / window**config.adam_worth_power
        shortening = math.sqrt(1 - situation.outer_momentum)  # of its steps, by the rule

    def bound_of(law: Callable[[float], float]) -> float:
        return min(law(close) / shortening, law(situation.members))

    bounds = {
        "members" if close == situation.members else "exchanges": bound_of(lambda n: n**power),
        "signal": bound_of(lambda n: _machines(n, situation.signal_share, situation.speed) ** 2),
        "movement": allowed_movement / situation.movement if situation.movement else math.inf,
        "rise": situation.rise,
    }
    bound = min(bounds, key=bounds.__getitem__)
    # Averaging with slower or lighter members shortens a step. Making up for that only moves the mean as one machine.
    gain = max(1.0, min(close, max(situation.speed, situation.top_weight)), bounds[bound])
    reserved = min(gain, situation.top_weight)
    high_share = min(1.0, situation.signal_share * config.signal_margin)
    share = high_share if situation.is_adam else situation.signal_share
    machines = _machines(close, share, situation.speed)
    averaged = _averaged_members(situation, config.noise_period)
    all_machines = _machines(averaged, share, situation.speed)
    # SGD's rate is often as high as the signal bears, so a further member counts for at most its share of noise.
    useful = close if situation.is_adam else close - max(0.0, close - max(1.0, situation.speed)) * high_share
    worth = min(worth_max, min(useful, gain, math.sqrt(gain * machines)) * math.sqrt(all_machines / machines))
    # Where the gain leaves most members unused, a step has far less noise than the recipe's, and fewer steps suffice.
    peers = max(1.0, (1 - situation.heterogeneity) * averaged / max(1.0, situation.speed))  # those with like data
    worth *= max(1.0, min(math.cbrt(peers / (config.spare_members * gain)), _machines(peers, high_share, 1.0)))
    # Non-IID members undo a part of each other's steps.
    worth /= 1 + config.non_iid_discount * situation.heterogeneity**2
    worth = min(worth / reserved, worth_for_length(situation.recipe_steps, config))
    if situation.is_adam:  # it divides by gradients that mostly cancel between such members, which shortens the rest
        wanted = gain * min(close, 1 + situation.heterogeneity)
        raised, limit = min((wanted, bound), *((bounds[name], name) for name in ("movement", "rise")))
        gain, bound = (raised, limit) if raised > gain else (gain, bound)
    return Gain(gain, min(situation.members, max(1.0, worth)), bound, reserved)


def worth_for_length(recipe_steps: float, config: GainConfig = GAIN) -> float:
    """Return the largest worth in a recipe of so many steps. At 1 or less, the run cannot be shortened."""
    return (recipe_steps / config.unshortened_steps) ** 2


def risen(rise: float, gain: float, steps: int, progress_made: float, config: GainConfig = GAIN) -> float:
    """Return the bound `rise` after so many more steps and progress. It begins at 1, and sinks to twice the `gain`."""
    growth = math.exp(min(1.0, max(steps / config.rise_steps, progress_made / config.rise_share)))
    return min(rise * growth, max(2 * gain, rise / growth))


def _longer_window(period: float, config: GainConfig) -> float:
    """Return how many times longer the movement is measured than with an exchange in every step."""
    return (config.movement_steps + min(max(1.0, period), config.drift_period)) / (config.movement_steps + 1)


def _averaged_members(situation: Situation, longest_period: float) -> float:
    """Return how many members are averaged in time, 1 or more.

    Models drift apart with the rate times the root of the period. This bound keeps them as close as members are that
    have the `longest_period` and an unscaled rate (compare the effective neighbours of Vogels et al. 2022, arXiv
    2301.02151).
    """
    return max(1.0, min(situation.members, math.sqrt(longest_period / situation.period)))


def _machines(members: float, signal_share: float, speed: float) -> float:
    """Return r. Slower peers dilute a member's steps all the same, but add fewer gradients for each of them."""
    gradients = max(1.0, members / max(1.0, speed))
    return members / (1 + (gradients - 1) * signal_share)
