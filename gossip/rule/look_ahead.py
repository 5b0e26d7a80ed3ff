"""Lets members on a slow link average where their models are heading, instead of where they are.

An optimizer with momentum goes on in the direction of its last step. Two members that have just been averaged therefore
drift apart again at once, and stay so until the block's next exchange. So both sides compare

    x + L v,    L = min(c / (1 - c), AGE_SHARE age, steps_max)

in place of x. v is the member's own last step, and c the correlation of consecutive steps, so c / (1 - c) further steps
are to be expected; none without momentum. The *age* is the number of steps since the block was last averaged. Along
steep directions, steps reverse instead of going on, so a block diverges if it is corrected by more than it moves.

Only the size of an exchange's update changes. The two sides still add opposite updates, and nothing more is sent.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.rule.layout import Blocks, Floats, Layout
from gossip.rule.signal import sample_stride

AGE_SHARE = 0.6  # at 1, a transformer that is averaged every three steps ends far worse
CORRELATION_MEMORY = 16  # measurements; one held step (loop/sync/gradient_pairs.py) should not end the look-ahead


class LookAhead:
    """Tracks one member's own last step. While that is needed, it takes 8 bytes for each value.

    Its methods take the model `x`, float32[blocks * BLOCK].

    Attributes:
        steps: L for a block of any age.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._sampled = slice(0, None, sample_stride(layout.blocks * BLOCK))
        self.forget()

    def forget(self) -> None:
        """Free the memory, and look ahead again only after further steps. Call this when x was replaced."""
        self.steps = 0.0
        self._previous: Floats | None = None  # x after the last steps, plus what exchanges have changed since
        self._change: Floats | None = None  # what those steps have changed
        self._interval = 1  # their number
        self._ages = np.zeros(0, np.float32)
        self._product = self._square = 0.0  # moving averages, whose quotient is c

    def on_steps(self, x: Floats, steps: int, steps_max: float) -> None:
        """Measure what `steps` more steps have changed. With a `steps_max` of 0, nothing is tracked."""
        if not steps_max:
            if self._previous is not None:
                self.forget()
            return
        if self._previous is None:
            self._previous, self._change = x.copy(), np.zeros_like(x)
            self._ages = np.zeros(self._layout.blocks, np.float32)
            return
        assert self._change is not None
        earlier = self._change[self._sampled].astype(np.float64)
        with np.errstate(invalid="ignore", over="ignore"):  # a loop reports invalid weights itself
            np.subtract(x, self._previous, out=self._change)
            repeats = self._expected_repeats(earlier, self._change[self._sampled].astype(np.float64))
        np.copyto(self._previous, x)
        self._ages += steps
        self._interval = steps
        self.steps = min(steps_max, steps * repeats)

    def on_averaged(self, blocks: Blocks) -> None:
        if self._previous is not None:
            self._ages[blocks] = 0

    @contextmanager
    def ahead(self, blocks: Blocks, x: Floats, *others: Floats) -> Iterator[None]:
        """Move these blocks of x, and of other vectors like it, ahead within the context. What it adds remains."""
        if not self.steps:
            yield
            return
        shift = self._shift(blocks, x)
        all_rows = [vector.reshape(-1, BLOCK) for vector in (x, *others)]
        all_before = [rows[blocks] for rows in all_rows]
        for rows, before in zip(all_rows, all_before, strict=True):
            rows[blocks] = before + shift
        try:
            yield
        finally:  # in this order, a value that the context has not changed comes back exactly
            for rows, before in zip(all_rows, all_before, strict=True):
                rows[blocks] = before + _difference(rows[blocks], before + shift)

    @contextmanager
    def leaving_out(self, blocks: Blocks | slice, x: Floats) -> Iterator[None]:
        """Count no change of these blocks of x within the context as a step."""
        if (previous := self._previous) is None:
            yield
            return
        rows = x.reshape(-1, BLOCK)
        before = rows[blocks].copy()
        yield
        previous.reshape(-1, BLOCK)[blocks] += _difference(rows[blocks], before)

    def _expected_repeats(self, earlier: np.ndarray, later: np.ndarray) -> float:
        """Update c with samples of two consecutive changes, and return c / (1 - c)."""
        square = math.sqrt((earlier @ earlier) * (later @ later))
        if not math.isfinite(square):
            return 0.0
        self._product += (float(earlier @ later) - self._product) / CORRELATION_MEMORY
        self._square += (square - self._square) / CORRELATION_MEMORY
        return max(0.0, self._product) / max(self._square - self._product, 1e-300)

    def _shift(self, blocks: Blocks, x: Floats) -> Floats:
        """Return L v, float32[n, BLOCK]. It is 0 where it would exceed the block, which was then replaced."""
        assert self._change is not None
        factors = np.minimum(self.steps, AGE_SHARE * self._ages[blocks]) / self._interval
        values = x.reshape(-1, BLOCK)[blocks]
        with np.errstate(invalid="ignore", over="ignore"):
            shift: Floats = self._change.reshape(-1, BLOCK)[blocks] * factors[:, None]
            self._layout.clear_untrained(blocks, shift)
            shift[~(np.square(shift).sum(1) < np.square(values).sum(1))] = 0.0
        return shift


def _difference(after: Floats, before: Floats) -> Floats:
    """Return `after - before`, which is 0 for an infinite value that has stayed as it was."""
    return np.subtract(after, before, out=np.zeros_like(after), where=after != before)
