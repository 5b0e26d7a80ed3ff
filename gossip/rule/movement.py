"""Measures how fast training changes a member's weights, relative to their size.

The *movement* is the distance that the weights have covered in the last steps, divided by gossip's factor on the
learning rate. What later steps or exchanges undo counts little: noise, and the pull of non-IID data. So the movement is
high if all members' steps agree, as with a large batch or early in a run, and if exchanges are rare. It needs nothing
but the weights, so it is the same for every optimizer and library:

    v        = moving average of x's change in a step, over movement_steps + period steps
    movement = (movement_steps + period) rms(v) / (95th percentile of |x|)
"""

import math

import numpy as np

from gossip.rule.config import GAIN, GainConfig
from gossip.rule.layout import Floats


class Movement:
    """Tracks one member's movement, on a sample of its trained values.

    Attributes:
        value: The movement; 0 until it is measured, and while the weights are 0.
    """

    def __init__(self, config: GainConfig = GAIN) -> None:
        self.value = 0.0
        self._config = config
        self._previous: Floats | None = None  # the values at the last measurement
        self._velocity: Floats = np.zeros((), np.float32)
        self._measured_steps = 0
        self._steps = 0  # since the last measurement
        self._factor_sum = 0.0  # of the factors on the rate in these steps

    def forget_values(self) -> None:
        """Leave out how x changes until the next measurement. The movement so far remains the best estimate."""
        self._previous = None

    def count(self, steps: int, factor: float) -> bool:
        """Count steps whose learning rate was multiplied by `factor`, and return whether `measure` is due."""
        self._steps += steps
        self._factor_sum += steps * factor
        interval_max = self._config.movement_interval_max
        return self._steps >= min(interval_max, self._measured_steps / interval_max)

    def measure(self, values: Floats, period: float) -> None:
        """Update `value`.

        Args:
            values: The sampled values, float32[n].
            period: The steps in which the whole model is averaged once; finite.
        """
        if self._previous is not None and self._factor_sum > 0 and values.size:
            memory = self._config.movement_steps + period
            step = (values - self._previous) / np.float32(self._factor_sum)
            velocity = self._velocity + np.float32(1 - (1 - 1 / memory) ** self._steps) * (step - self._velocity)
            rank = int(self._config.size_quantile * values.size)
            size = float(np.partition(np.abs(values), rank)[rank])
            speed = math.sqrt(np.square(velocity, dtype=np.float64).mean())
            if math.isfinite(speed):
                self._velocity = velocity
                self.value = memory * speed / size if size else 0.0
        self._previous = values
        self._measured_steps += self._steps
        self._steps = 0
        self._factor_sum = 0.0
