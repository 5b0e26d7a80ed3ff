"""Decides how much a node exchanges per step, as a factor on what nodes with non-IID data need.

It goes by what the node knows of the others' data, by how far apart the models are, and by how much is left to learn.
What an exchange costs, in time or bytes, is left to frequency.py.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from gossip.protocol.exchanging.config import DEFAULTS, ExchangeConfig
from gossip.protocol.interface.events import StepsDone


@dataclass(frozen=True, slots=True)
class RunSize:
    """members: alive, this node included. samples: that all of them together train on in the run."""

    members: int = 2
    samples: float = math.inf


class Density:
    """One node's density, from its trainer's reports."""

    def __init__(self, config: ExchangeConfig = DEFAULTS) -> None:
        self._config, self._ratio = config.density, config.pace.ratio
        self.has_alarm = False
        self._farthest = 0.0  # the largest distance between models so far, at most `distance_max`
        self._loss, self._steps = 0.0, 0  # the recent mean; the trainer's steps at its last report

    def on_steps(self, done: StepsDone) -> None:
        """Takes every report of the trainer."""
        weight = min(1.0, max(0, done.steps - self._steps) / self._config.loss_steps) if self._steps else 1.0
        self._loss += weight * (done.loss - self._loss)
        self._steps = done.steps

    def after(self, done: StepsDone, failed_share: float, run: RunSize) -> float:
        """Returns the density after a report of the trainer. failed_share: of the blocks in recent offers."""
        config = self._config
        worst = max(failed_share / config.failed_share_max, done.distance / config.distance_max)
        self.has_alarm = worst > (config.alarm_ends_at if self.has_alarm else 1.0)
        self._farthest = min(config.distance_max, max(self._farthest, done.distance))  # a bad peer can claim any
        if done.are_data_alike:
            nearness = (done.distance / self._farthest) ** config.iid_power if done.distance > 0.0 else 1.0
            enough = math.inf if self.has_alarm else max(self._by_loss(done), self._once_an_epoch(done, run))
            return max(config.iid_min, min(config.alarm, config.iid * nearness, enough))
        if done.is_pulled:
            return config.non_iid
        return config.alarm if self.has_alarm else 1.0

    def wanted(self, done: StepsDone) -> float:
        """Returns a higher density that pays where it is affordable; 0 for none."""
        return self._config.non_iid_wanted if done.is_non_iid else 0.0

    def _by_loss(self, done: StepsDone) -> float:
        """The density that the noise in gradients asks for; infinite where a guess's loss is unknown."""
        if done.guess_loss <= 0.0:
            return math.inf
        return self._config.iid * (self._loss / done.guess_loss / self._config.learnt_below) ** 2

    def _once_an_epoch(self, done: StepsDone, run: RunSize) -> float:
        """The density that spreads what a node has learnt to everybody once an epoch; infinite without epochs.

        However low its loss, a node needs the others so as not to learn its own samples by heart. To reach n members
        takes log2(n) averagings of the whole model, of which a node begins half.
        """
        if not done.epoch_samples or not done.samples:
            return math.inf
        samples = min(done.epoch_samples, run.samples / run.members / self._config.spreads_min)
        wholes = max(1.0, math.log2(run.members) / 2)
        return self._ratio * wholes / (samples * done.steps / done.samples)
