"""Recovers the gradients that loop/sync/gradient_pairs.py wants from what an optimizer does with them.

A loop over arrays shows no gradient. It shows a *direction*: the optimizer's first moments or momentum, or else the
step that it proposes. A direction follows u' = b u + c g, for a gradient g and a momentum coefficient b. So with the
directions u0, u1 and u2 before the held step, after it and after the next, the gradients are proportional to u1 - b u0
and u2 - b u1.

Proposed steps follow that law only roughly if the optimizer has Nesterov's momentum, or takes signs. What remains of
the momentum then passes for signal, which slows the run but does not harm the model.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from gossip.arrays.jax_parts import start_sampling
from gossip.arrays.trees import is_jax_array
from gossip.loop.sync.gradient_pairs import GradientPairs, Sample
from gossip.rule.layout import Floats
from gossip.rule.signal import sample_stride

MOMENTUM_MAX = 0.99
MOMENTUM_MEMORY_PAIRS = 32  # long enough to average the noise out, and short enough to forget a warm-up
# The cosine between u2 - u1 - b (u1 - u0) and u0 that still passes for chance. With twice as much, a momentum of 0.8
# was taken for 0.9; with 0, Adam's share was 0.1 too high.
MISFIT_MAX = 0.05
USUAL_MOMENTUM = 0.9  # assumed unless the updates contradict it, since an optimizer's state does not tell
ROUNDING_ERROR = 2.0**-20  # relative, of a few operations in float32
SETTLING_UPDATES = 16  # before these, momentum builds up and second moments change fast, which misleads the estimate


def sampled_slices(sizes: Sequence[int]) -> list[slice]:
    """Return the values to sample of each flattened array, evenly spaced over all of them."""
    stride = sample_stride(sum(sizes))
    return [slice(-start % stride, None, stride) for start in accumulate(sizes[:-1], initial=0)]


def sample_arrays(arrays: Sequence[Any]) -> Sample:
    """Start to copy some values of NumPy or JAX arrays, which may then be changed or donated."""
    slices = sampled_slices([np.size(array) for array in arrays])
    on_host = [np.zeros(0, np.float32)]
    by_devices: dict[frozenset[Any], list[tuple[Any, slice]]] = {}
    for array, where in zip(arrays, slices, strict=True):
        if is_jax_array(array) and array.size:
            by_devices.setdefault(frozenset(array.devices()), []).append((array, where))
        else:
            on_host.append(np.asarray(array).flat[where].astype(np.float32))
    started = [start_sampling(*zip(*group, strict=True)) for group in by_devices.values()]
    return lambda: np.concatenate(on_host + started) if all(part.is_ready() for part in started) else None


def _gradient(direction: Floats, remembered: Floats) -> Floats:
    """Return the difference, without rounding errors. Divided by their usual size, these would count as gradients."""
    gradient = direction - remembered
    gradient[np.abs(gradient) < ROUNDING_ERROR * np.abs(direction)] = 0
    return gradient


class Source(NamedTuple):
    """Says what is sampled before and after a step.

    Attributes:
        is_momentum: Whether it is the optimizer's first moments or momentum. Otherwise it is the weights.
        is_adaptive: Whether the optimizer has yet to divide these values by their usual size.
        coefficient: The momentum coefficient, if it is known.
    """

    is_momentum: bool = False
    is_adaptive: bool = False
    coefficient: float | None = None


class _Step(NamedTuple):
    number: int
    before: Sample
    after: Sample

    def values(self) -> tuple[Floats, Floats] | None:
        before, after = self.before(), self.after()
        return None if before is None or after is None else (before, after)


class _Pair:
    """Computes two gradients once the samples of all `steps` have arrived. The first one, too, needs them all."""

    def __init__(self, recover: Callable[[list[tuple[Floats, Floats]]], tuple[Floats, Floats]]) -> None:
        self.steps: list[_Step] = []
        self._recover = recover
        self._gradients: tuple[Floats, Floats] | None = None

    def gradient(self, index: int) -> Floats | None:
        if self._gradients is None:
            values = [arrived for step in self.steps if (arrived := step.values()) is not None]
            if len(values) < len(self.steps):
                return None
            self._gradients = self._recover(values)
        return self._gradients[index]


class UpdateCycle:
    """Learns which steps make an update. With gradient accumulation most do not, and holding those measures nothing.

    It watches two updates and then counts, because asking the device after each step would wait for it.

    Attributes:
        length: The steps from one update to the next; 0 while that is unknown.
    """

    def __init__(self) -> None:
        self.length = 0
        self._updated_at: int | None = None
        self._watched: deque[_Step] = deque()

    def is_empty(self, number: int) -> bool:
        return self._updated_at is not None and self.length > 0 and (number - self._updated_at) % self.length > 0

    def watch(self, step: _Step) -> None:
        self._watched.append(step)
        while self._watched and not self.length and (values := self._watched[0].values()) is not None:
            number = self._watched.popleft().number
            if not np.array_equal(*values):
                self.length = 0 if self._updated_at is None else number - self._updated_at
                self._updated_at = number
        if self.length:
            self._watched.clear()


class MomentumEstimate:
    """Estimates b from the pairs so far.

    Both gradients of a pair have the same signal, and their noise is independent of u0. So on average
    <u1 - b u0, u0> = <u2 - b u1, u0>, which gives b = <u2 - u1, u0> / <u1 - u0, u0>. That quotient is noisy if b is
    large, so the usual coefficient is used for as long as it fits the equation.
    """

    def __init__(self) -> None:
        self._sums = np.zeros(3)  # the denominator, the numerator, and the square of the misfit's largest possible size

    def update(self, u0: Floats, u1: Floats, u2: Floats) -> float:
        """Add a pair's directions, and return the estimate."""
        u = np.array([u0, u1, u2], np.float64)
        if np.isfinite(u).all() and (size := np.square(u[:2]).sum()):
            u /= np.sqrt(size)  # so that the first, large steps do not dominate
            changes = np.diff(u, axis=0)
            misfit = np.square(changes[1] - USUAL_MOMENTUM * changes[0]).sum() * np.square(u[0]).sum()
            self._sums *= 1 - 1 / MOMENTUM_MEMORY_PAIRS
            self._sums += [*(changes * u[0]).sum(1), misfit]
        denominator, numerator, misfit = map(float, self._sums)
        if not denominator or abs(numerator - USUAL_MOMENTUM * denominator) < MISFIT_MAX * np.sqrt(misfit):
            return USUAL_MOMENTUM
        return min(MOMENTUM_MAX, max(0.0, numerator / denominator))


class GradientRecovery:
    """Supplies a loop's `GradientPairs`.

    If `wants_step`, pass a sample of the source to `before_step`. After every step, and before it is counted, call
    `after_step`, with another sample if `is_watching`.
    """

    def __init__(self, source: Source) -> None:
        self.source = source
        self.cycle = UpdateCycle()
        self._momentum = MomentumEstimate()
        self._pair = _Pair(self._recover)
        self._number = 0  # of the coming step
        self._before: Sample | None = None
        self._updates: deque[_Step] = deque(maxlen=2 if source.is_momentum else 3)  # consecutive ones

    @property
    def is_watching(self) -> bool:
        return self._before is not None

    def wants_step(self, pairs: GradientPairs) -> bool:
        """Return whether the coming step must be sampled."""
        if self.cycle.is_empty(self._number):
            return False
        is_before_pair = pairs.is_due_next and not self.source.is_momentum  # its proposal is u0
        return pairs.wants_gradient or (pairs.is_needed and (is_before_pair or not self.cycle.length))

    def before_step(self, sample: Sample) -> None:
        self._before = sample

    def after_step(self, pairs: GradientPairs, sample: Sample | None) -> None:
        before, self._before = self._before, None
        pairs.is_step_empty = self.cycle.is_empty(self._number)
        if before is not None and sample is not None:
            self._on_watched(pairs, _Step(self._number, before, sample))
        elif not pairs.is_step_empty:
            self._updates.clear()
            self.cycle = self.cycle if self.cycle.length else UpdateCycle()  # a gap would pass for empty steps
        self._number += 1
        may_begin_early = self.source.is_adaptive or self.source.coefficient is not None  # Adam's b is rarely unusual
        if self.cycle.length and (may_begin_early or self._number >= SETTLING_UPDATES * self.cycle.length):
            pairs.enable(is_adaptive=self.source.is_adaptive)
        else:
            pairs.disable()

    def _on_watched(self, pairs: GradientPairs, step: _Step) -> None:
        self._updates.append(step)
        if not self.cycle.length:
            self.cycle.watch(step)
        if pairs.is_held:
            self._pair = _Pair(self._recover)
            pairs.on_gradient(partial(self._pair.gradient, 0))
        elif pairs.wants_gradient and len(self._updates) == self._updates.maxlen:
            self._pair.steps = list(self._updates)
            pairs.on_gradient(partial(self._pair.gradient, 1))

    def _recover(self, values: list[tuple[Floats, Floats]]) -> tuple[Floats, Floats]:
        """Return a pair's gradients, given the values before and after each step. They are 0 if a step was empty."""
        if any(np.array_equal(*step) for step in values[-2:]):
            self.cycle = UpdateCycle()
            return np.zeros_like(values[0][0]), np.zeros_like(values[0][0])
        if self.source.is_momentum:
            u0, u1, u2 = *values[0], values[1][1]  # no peer changes the momentum within a pair
        else:
            u0, u1, u2 = (after - before for before, after in values)
        known = self.source.coefficient
        coefficient = self._momentum.update(u0, u1, u2) if known is None else known
        return _gradient(u1, coefficient * u0), _gradient(u2, coefficient * u1)
