"""Measures how a member's model disagrees with its peers', from the updates that exchanges make to it.

A block that an exchange has averaged is called *mixed*.

Time is divided into windows. A window ends once it has enough steps and as many mixed blocks as the model has. With
u_k the sum of all updates in window k, p_k the same without what unequal speeds explain, W its steps, and x_0 the model
at the member's first step:

    period       tau = W * (blocks of the model) / (blocks mixed)
    spread       q   = |u_k| / (sqrt(W) |x - x_0|)
    persistence  rho = cos(p_k, moving average of p_0 ... p_(k-2))

With IID data, updates only undo minibatch noise, and rho is near 0. With non-IID data, a member's own steps keep
leading away from the other members, so every update points back in the same direction. The moving average leaves out
window k - 1, because momentum and incomplete mixing carry noise from one window into the next.

Members with IID data also get persistent updates while they all move the same way with steps of different lengths.
These point along the model's change for a slower member, and against it for a faster one, and p_k leaves that out.
The lengths also differ between parameters, above all with Adam, so the cosine is reduced by what a mismatch of
STEP_MISMATCH would explain.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.rule.layout import Blocks, Floats, Layout

# Number of parameters that are sampled (at least two per block). The cosine's sampling error is then about 0.01.
TRACKED_VALUES = 8192
# The share by which two members' steps along their common direction may differ with IID data. With Adam, each has
# second moments of its own, and a latecomer's lack the large gradients of the first steps. Higher values hide mildly
# non-IID data early in a run.
STEP_MISMATCH, ADAM_STEP_MISMATCH = 0.1, 0.3


class Disagreement:
    """Tracks the period, spread and persistence of the updates to one model.

    Attributes:
        persistence: A moving average from -1 to 1. It is 0 until three windows have ended.
        spread: The value q of the last window. It is None until the first window has ended.
        relative_speed: This member's speed, divided by the mean of all members'. The caller keeps it current.
        total_steps: The steps that were recorded.
    """

    def __init__(self, layout: Layout, window_steps: int, memory: float) -> None:
        """`window_steps` is the minimum window length, and `memory` the span of moving averages, in windows."""
        self.persistence = 0.0
        self.relative_speed = 1.0
        self.total_steps = 0
        self.spread: float | None = None
        self._exchanged_blocks = layout.exchanged  # number of blocks that exchanges may send
        self._window_steps = window_steps
        self._smoothing_factor = 1 / memory
        # Only every n-th value of a block is tracked. The stride n is odd, because with a power of two all tracked
        # values could belong to a few units of a layer.
        self._sampled_columns = slice(0, None, min(BLOCK - 1, layout.exchanged * BLOCK // TRACKED_VALUES) | 1)
        self._trained_mask = layout.trained(slice(None), self._sampled_columns)
        self._step_mismatch = ADAM_STEP_MISMATCH if layout.is_adam else STEP_MISMATCH
        self._update_sum = np.zeros(self._trained_mask.shape, np.float32)  # the sampled u_k
        # Pairs of p and the model's change: those of window k - 1, and the moving average of all earlier windows.
        self._previous_window, self._older_windows = np.zeros((2, 2, *self._trained_mask.shape), np.float32)
        self._initial_values: Floats | None = None
        self._window_start_values = self._update_sum  # set at the first step
        self._steps = self._mixed_blocks = 0  # numbers of steps and of mixed blocks in the current window
        self._total_weight = 0.0  # the total weight of the cosines that `persistence` averages
        self._period = math.inf
        self._idle_steps = 0  # number of steps since the last update

    @property
    def is_persistence_measured(self) -> bool:
        return self._total_weight > 0.0

    @property
    def period(self) -> float:
        """The number of steps that it takes to mix one model's worth of blocks. It keeps growing if exchanges stop."""
        return max(self._period, self._steps - self._window_steps)

    @property
    def recent_period(self) -> float:
        """Like `period`, but during the first window it is the number of steps so far.

        It is infinite before the first update, and after updates have stopped arriving.
        """
        is_first_window = self._period == math.inf
        expected_period = self._steps - self._idle_steps if is_first_window else self._period
        if self._idle_steps > expected_period + self._window_steps or (is_first_window and not self._mixed_blocks):
            return math.inf
        return self._steps if is_first_window else self.period

    @property
    def current_period(self) -> float:
        """Like `recent_period`, but during the first window it is extrapolated from the blocks mixed so far."""
        period = self.recent_period
        is_extrapolated = period < self._period == math.inf
        return max(1, self._steps) * self._exchanged_blocks / self._mixed_blocks if is_extrapolated else period

    def restart_first_window(self) -> None:
        """Leave the steps so far out of the first period, because exchanges have only now reached their pace."""
        if self._period == math.inf:
            self._steps = self._idle_steps = 0

    def sample(self, x: Floats) -> Floats:
        """Return the tracked values of x, float32[blocks, BLOCK], that are trained, as a new flat array."""
        return x[:, self._sampled_columns][self._trained_mask]

    def on_update(self, blocks: Blocks, update: Floats) -> None:
        """Record that an exchange has added `update`, float32[n, BLOCK], to `blocks`, int32[n]."""
        self._update_sum[blocks] += update[:, self._sampled_columns]
        self._mixed_blocks += blocks.size
        if blocks.size:
            self._idle_steps = 0

    @contextmanager
    def recording_changes(self, x: Floats, blocks: slice) -> Iterator[None]:
        """Record any change of these blocks of the flat vector x within this context as an update."""
        sample = x.reshape(-1, BLOCK)[blocks, self._sampled_columns]
        before = sample.copy()
        yield
        self._update_sum[blocks] += (sample - before) * self._trained_mask[blocks]

    def on_steps(self, x: Floats, steps: int) -> None:
        """Record `steps` more optimizer steps on x, float32[blocks, BLOCK], and end the window if it is complete."""
        if self._initial_values is None:
            self._initial_values = self._window_start_values = self._trained_values(x)
        self.total_steps += steps
        self._steps += steps
        self._idle_steps += steps
        if self._steps >= self._window_steps and self._mixed_blocks >= self._exchanged_blocks:
            self._end_window(self._trained_values(x), self._initial_values)

    def _trained_values(self, x: Floats) -> Floats:
        return x[:, self._sampled_columns] * self._trained_mask

    def _end_window(self, values: Floats, initial_values: Floats) -> None:
        self._period = self._steps * self._exchanged_blocks / self._mixed_blocks
        if (distance_from_start := _norm(values - initial_values)) > 0.0:
            self.spread = _norm(self._update_sum) / math.sqrt(self._steps) / distance_from_start
        self._update_persistence(values - self._window_start_values)
        self._window_start_values = values
        self._update_sum = np.zeros_like(self._update_sum)
        self._steps = self._mixed_blocks = 0

    def _update_persistence(self, change: Floats) -> None:
        pull = self._update_sum
        if 0.0 < (squared_change := _dot(change, change)) < math.inf:
            # Updates against the change also come from non-IID data, so only a higher speed excuses them.
            along = max(min(0.0, 1 - self.relative_speed), _dot(pull, change) / squared_change)
            pull = pull - np.float32(along) * change
        older_pull, older_change = self._older_windows
        norm = _norm(pull)
        if 0.0 < (norms := norm * _norm(older_pull)) < math.inf:
            explained = self._step_mismatch**2 * max(0.0, _dot(change, older_change))
            cosine = _dot(pull, older_pull) / norms
            cosine -= min(max(0.0, cosine), explained / norms)
            # Each cosine is weighted by the squared norm of its update, because the small updates at a low learning
            # rate carry little information about the data.
            self._total_weight = (1 - self._smoothing_factor) * self._total_weight + norm * norm
            self.persistence += norm * norm / self._total_weight * (cosine - self.persistence)
        self._older_windows += np.float32(self._smoothing_factor) * (self._previous_window - self._older_windows)
        self._previous_window = np.stack([pull, np.nan_to_num(change, posinf=0.0, neginf=0.0)])


def _dot(a: Floats, b: Floats) -> float:
    return float(np.multiply(a, b, dtype=np.float64).sum())


def _norm(values: Floats) -> float:
    return math.sqrt(_dot(values, values))
