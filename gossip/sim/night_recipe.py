"""The recipe of a night of spot machines (night.py): noisy gradient descent, whose weights show how far it has come.

Each step shrinks the distance to the minimum by the same factor. So the weights themselves say how many of the recipe's
steps they hold, whatever the members' counters claim.
"""

import math

import numpy as np

from gossip.codec.interface import Vector

DECAY = 2.0  # the whole run shrinks the distance by exp(-DECAY), so that its last steps still matter
NOISE_LOSS = 1 / 120  # the loss that the gradients' noise leaves. With so much noise, more members finish sooner.
# A final loss may be this many times the recipe's on one machine. The mean of a healthy swarm has less noise.
LOSS_RATIO_MAX = 1.1
# A member's progress may be this far ahead of its weights, as a share of the run. It counts its peers' steps before
# the exchanges have brought them.
UNEARNED_SHARE_MAX = 0.08


class Recipe:
    """Minimises |x - target|^2 / 2 over `dim` weights, in `steps` steps at a constant rate."""

    def __init__(self, dim: int, steps: int) -> None:
        rng = np.random.default_rng(0)
        self.learning_rate = DECAY / steps
        self._noise_std = np.float32(math.sqrt(2 * NOISE_LOSS / self.learning_rate))
        self.start: Vector = 0.1 * rng.standard_normal(dim, np.float32)
        self._way: Vector = rng.standard_normal(dim, np.float32)
        self._target = self.start + self._way
        self._initial_loss = self.loss(self.start)

    def noisy_target(self, rng: np.random.Generator) -> Vector:
        """Return one batch's target. The gradient is x minus this."""
        return self._target + self._noise_std * rng.standard_normal(self._target.size, np.float32)

    def loss(self, x: Vector) -> float:
        """Return the mean squared distance to the minimum."""
        return float(np.square(x - self._target).mean())

    @property
    def expected_loss(self) -> float:
        """The loss with which one machine ends: what is left of the distance, and the noise of the steps."""
        left = math.exp(-2 * DECAY)
        return left * self._initial_loss + (1 - left) * NOISE_LOSS

    def share_trained(self, x: Vector) -> float:
        """Return the share of the recipe's steps that `x` holds. The noise is almost orthogonal to the way."""
        left = float(((self._target - x) * self._way).mean()) / self._initial_loss
        return -math.log(max(left, 1e-9)) / DECAY
