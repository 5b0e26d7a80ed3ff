"""Gets pairs of gradients at the same weights from a loop's ordinary steps, for rule/signal.py.

Now and then a step is *held*: it leaves the weights as they are, and no update of a peer reaches them after it. The
next batch then meets the same weights. No gradient is computed twice, and the held one still enters the optimizer's
momentum. Two batches at one point only remove noise, so the steps until the next pair are lengthened to make up for the
held step's share of noise. Its share of signal is lost, and the run counts that.
"""

from collections.abc import Callable

from gossip.rule.layout import Floats
from gossip.rule.signal import Signal, pair_interval

# Returns some values of a gradient, float32[n], or None while they are still on their way from a device.
Sample = Callable[[], Floats | None]


class GradientPairs:
    """Decides which steps are held, and collects the gradients. Only the thread that makes the steps may use it.

    No step is held until the library's adapter has called `enable`. During each step that `wants_gradient`, it then
    calls `on_gradient`.

    Attributes:
        is_held: Whether the coming step, or the one in progress, is held.
        wants_gradient: Whether that step is held, or follows a held one.
        lengthening: The factor on the steps that are not held.
        efficiency: The mean factor on all steps until the next pair, by which their worth is multiplied too.
        is_needed: Whether pairs were asked for after the last step.
        is_step_empty: An adapter sets this after a step that has only accumulated gradients. Such a step counts as a
            part of the next one that makes an update.
    """

    def __init__(self, signal: Signal) -> None:
        self.is_held = self.wants_gradient = False
        self.lengthening = self.efficiency = 1.0
        self.is_needed = self.is_step_empty = False
        self._signal = signal
        self._is_enabled = self._is_adaptive = False
        self._steps = 0  # since the first pair began
        self._next_pair_at = 0
        self._samples: list[Sample] = []

    def enable(self, *, is_adaptive: bool) -> None:
        """Let steps be held. See `Signal.on_pair` for the argument."""
        self._is_enabled, self._is_adaptive = True, is_adaptive

    def disable(self) -> None:
        """Begin no pair until `enable` is called again."""
        self._is_enabled = False

    @property
    def is_due_next(self) -> bool:
        """Whether the step after the coming one may be held."""
        return self._steps + 1 >= self._next_pair_at

    @property
    def factor(self) -> float:
        """The factor on the coming step's learning rate."""
        return 0.0 if self.is_held else self.lengthening

    def on_gradient(self, sample: Sample) -> None:
        """Record the gradient of a step that `wants_gradient`. If a step has several, its last one counts."""
        self._samples[0 if self.is_held else 1 :] = [sample]

    @property
    def is_halfway(self) -> bool:
        """Whether a pair has begun, so that the weights should stay as they are until the next step."""
        return self.wants_gradient and (self.is_step_empty or not self.is_held)

    def end_step(self) -> None:
        """Count a step, and measure a pair that is complete."""
        self.is_needed = False
        if self.is_step_empty:
            return
        if self.is_halfway and not self._samples:  # as in the replays of a CUDA graph, which no factor reaches either
            self._signal.on_cosine(1.0)
        self.wants_gradient, self.is_held = self.is_held, False
        self._steps += self._next_pair_at > 0
        if self._steps >= self._next_pair_at:
            self.lengthening = self.efficiency = 1.0
        if len(self._samples) == 2:
            first, second = (sample() for sample in self._samples)
            if first is not None and second is not None:
                self._samples = []
                self._signal.on_pair(first, second, is_adaptive=self._is_adaptive)

    def discard_pair(self) -> None:
        """Forget the pair in progress, because the weights have changed between its two steps."""
        if self.is_halfway:
            self._samples = []

    def begin_if_due(self) -> None:
        """Hold the coming step if a pair is due, and the values of the last one have arrived."""
        self.is_needed = True
        is_busy = self.is_step_empty or len(self._samples) == 2
        if self._is_enabled and not is_busy and self._steps >= self._next_pair_at:
            interval = pair_interval(self._steps)
            self._next_pair_at = self._steps + interval
            self.lengthening = 1 + (1 - self._signal.share) / (interval - 1)
            self.efficiency = self.lengthening * (interval - 1) / interval
            self._samples = []
            self.is_held = self.wants_gradient = True
