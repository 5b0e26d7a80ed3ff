"""Decides how much a node exchanges per step, as a factor on what nodes with unlike data need (frequency.RATIO).

It goes by what the node knows of the others' data, by how far apart the models are, and by how much is left to learn.
What an exchange costs, in time or bytes, is left to frequency.py.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from gossip.protocol.exchanging.frequency import RATIO
from gossip.protocol.interface.events import StepsDone

# Share of failed blocks, and relative distance between models, above which the nodes are drifting apart. An alarm then
# doubles the blocks exchanged; with like data, it ends the saving by a low loss. Eight nodes are .25 apart; an alarm
# there would cost a fifth more bytes for .2 point of accuracy, and with IID shards for nothing. 32 nodes are .4 apart
# in a short run, and end 1.2 points better with it.
FAILED_SHARE_MAX, DISTANCE_MAX = 0.15, 0.4
ALARM_END = 0.6  # the alarm ends when both are below this share of their limits

# Where data are alike, a node exchanges ALIKE times as much as elsewhere, and less by the fourth power of the distance
# between models once that falls: it peaks with the learning rate.
ALIKE, ALIKE_POWER, ALIKE_MIN = 0.75, 4, 0.04
# The noise in gradients, which exchanges average out, falls with the loss. Below this share of a guess's loss the
# density falls with its square. Above it there is nothing to save: four nodes on CIFAR-10, whose loss stays
# above it, end 3 points lower with an exchange of the model once an epoch.
LEARNT_BELOW = 0.25
LOSS_STEPS = 50  # over which the loss is averaged
SPREADS_MIN = 8  # how often what a node has learnt should reach everybody, at least, within `train.samples`
# Where exchanges keep pulling a model the same way, in a user's own loop. More helps wherever data are unlike: eight
# nodes with Dirichlet(0.3) end .7 point higher with 22 % of the model every 2 steps than with the 10 % they choose.
PULLED = 3.0


@dataclass(frozen=True, slots=True)
class RunSize:
    """members: alive, this node included. samples: that all of them together train on in the run."""

    members: int = 2
    samples: float = math.inf


class Density:
    """Of one node."""

    def __init__(self) -> None:
        self.has_alarm = False
        self._farthest = 0.0  # the largest distance between models so far, at most DISTANCE_MAX
        self._loss, self._steps = 0.0, 0  # the recent mean; the trainer's steps at its last report

    def on_steps(self, done: StepsDone) -> None:
        """Takes every report of the trainer."""
        weight = min(1.0, max(0, done.steps - self._steps) / LOSS_STEPS) if self._steps else 1.0
        self._loss += weight * (done.loss - self._loss)
        self._steps = done.steps

    def after(self, done: StepsDone, failed_share: float, run: RunSize) -> float:
        """Returns the density after a report of the trainer. failed_share: of the blocks in recent offers."""
        worst = max(failed_share / FAILED_SHARE_MAX, done.distance / DISTANCE_MAX)
        self.has_alarm = worst > (ALARM_END if self.has_alarm else 1.0)
        self._farthest = min(DISTANCE_MAX, max(self._farthest, done.distance))  # one strange peer tells of any distance
        if done.are_data_alike:
            nearness = (done.distance / self._farthest) ** ALIKE_POWER if done.distance > 0.0 else 1.0
            enough = math.inf if self.has_alarm else max(self._by_loss(done), _once_an_epoch(done, run))
            return max(ALIKE_MIN, min(2.0, ALIKE * nearness, enough))
        if done.is_pulled:
            return PULLED
        return 2.0 if self.has_alarm else 1.0

    def _by_loss(self, done: StepsDone) -> float:
        """The density that the noise in gradients asks for; infinite where a guess's loss is unknown."""
        return ALIKE * (self._loss / done.guess_loss / LEARNT_BELOW) ** 2 if done.guess_loss > 0.0 else math.inf


def _once_an_epoch(done: StepsDone, run: RunSize) -> float:
    """The density at which what a node has learnt reaches everybody once an epoch; infinite where epochs are unknown.

    However low its loss, a node needs the others so as not to learn its own samples by heart. To reach n members takes
    log2(n) averagings of the whole model, of which a node begins half.
    """
    if not done.epoch_samples or not done.samples:
        return math.inf
    samples = min(done.epoch_samples, run.samples / run.members / SPREADS_MIN)
    wholes = max(1.0, math.log2(run.members) / 2)
    return RATIO * wholes / (samples * done.steps / done.samples)
