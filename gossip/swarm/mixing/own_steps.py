"""Finds a member's own last step, along which exchanges look ahead (rule/look_ahead.py).

It is the difference between two readings of the weights, less what exchanges have changed between them. So it needs
no knowledge of the optimizer.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK
from gossip.rule.look_ahead import Consecutive, OwnSteps, difference
from gossip.rule.signal import sample_stride
from gossip.swarm.mixing.device_store import DeviceStore
from gossip.swarm.mixing.pipeline import Copy
from gossip.swarm.mixing.store import ParameterStore


class CopiedSteps(OwnSteps):
    """For a store that holds the whole model. It takes 8 bytes for each value, and two passes after each sync.

    These would take a fifth of the built-in trainer's step with an MLP.
    """

    def __init__(self, store: ParameterStore) -> None:
        self._store = store
        self._sampled = slice(0, None, sample_stride(store.blocks * BLOCK))
        self.forget()

    def forget(self) -> None:
        self._previous: Vector | None = None  # x after the last steps, plus what exchanges have changed since
        self._change = np.zeros(0, np.float32)  # what those steps have changed
        self._interval = 1  # their number

    def follow(self, x: Vector, steps: int, has_momentum: bool) -> Consecutive | None:
        if self._previous is None:
            self._previous, self._change = x.copy(), np.zeros_like(x)
            return None
        earlier = self._change[self._sampled].copy()
        with np.errstate(invalid="ignore", over="ignore"):
            np.subtract(x, self._previous, out=self._change)
        np.copyto(self._previous, x)
        self._interval = steps
        return Consecutive(earlier, self._change[self._sampled], steps)

    def last(self, blocks: Blocks) -> Vector:
        step: Vector = self._change.reshape(-1, BLOCK)[blocks] / np.float32(self._interval)
        self._store.clear_untrained(blocks, step)
        return step

    @contextmanager
    def leaving_out(self, blocks: Blocks | slice) -> Iterator[None]:
        if (previous := self._previous) is None:
            yield
            return
        rows = self._store.x.reshape(-1, BLOCK)
        before = rows[blocks].copy()
        yield
        previous.reshape(-1, BLOCK)[blocks] += difference(rows[blocks], before)


class StreamedSteps(OwnSteps):
    """For a streamed model. An exchange's blocks are read twice, a step apart, and the rule's sample three times."""

    def __init__(self, store: DeviceStore) -> None:
        self._store = store
        self._sample: Copy | None = None

    def forget(self) -> None:
        self._store.earlier_readings = 0
        self._store.release(self._sample)
        self._sample = None

    def follow(self, x: Vector, steps: int, has_momentum: bool) -> Consecutive | None:
        self._store.earlier_readings = int(has_momentum)
        if (sample := self._sample) is not None and not sample.result.done():
            return None
        changes = None
        if sample is not None and sample.earlier is not None:
            earlier, later = sample.earlier.mean_step(), sample.mean_step()
            if earlier is not None and later is not None:
                changes = Consecutive(earlier.ravel(), later.ravel(), sample.step - sample.earlier.step)
        self._store.release(sample)
        self._sample = self._store.pipeline.copy(self._store.rule_blocks, earlier_readings=2)
        return changes

    def last(self, blocks: Blocks) -> Vector | None:
        if self._store.opened is None or (step := self._store.opened.mean_step()) is None:
            return None
        step = step[self._store.rows_of(blocks)]
        self._store.clear_untrained(blocks, step)
        return step
