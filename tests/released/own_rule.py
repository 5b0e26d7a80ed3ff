"""A user's rule and compressor, written against docs/algorithm.md of 0.5.0. They must keep working as they are."""

from collections import Counter

import numpy as np

from gossip.codec import Compressor
from gossip.rule import Controls, Rule

CALLS: Counter[str] = Counter()  # by method


class Repeating(Rule):
    """Repeats half of each update at the next step, as in the manual. It overrides the other methods too."""

    def init(self, layout):
        CALLS["init"] += 1
        state = super().init(layout)
        state.pending = np.zeros((layout.blocks, 256), np.float32)
        return state

    def exchange(self, state, blocks, update):
        CALLS["exchange"] += 1
        super().exchange(state, blocks, update)
        state.pending[blocks] += update / 2

    def step(self, state, x, steps):
        CALLS["step"] += 1
        super().step(state, x, steps)
        x += state.pending
        state.pending[:] = 0

    def offer(self, state, drift):
        CALLS["offer"] += 1
        assert drift.shape == (state.layout.blocks,)
        return np.sqrt(super().offer(state, drift))

    def weights(self, awaited, round_trip):
        CALLS["weights"] += 1
        of_x, of_momentum = super().weights(awaited, round_trip)
        return of_x, of_momentum / 2

    def controls(self, state, progress):
        CALLS["controls"] += 1
        usual = super().controls(state, progress)
        return Controls(share=self.share_max, heterogeneity=self.heterogeneity(state), rank=usual.rank, rate=usual.rate)

    def reset(self, state):
        CALLS["reset"] += 1
        state.pending[:] = 0


class Pinning(Rule):
    """Holds the model's first value at 0.25, which shows that a rule's changes of x reach the model."""

    def step(self, state, x, steps):
        super().step(state, x, steps)
        x[0, 0] = 0.25


class Halves(Compressor):
    """Sends float16."""

    name, bits = "halves", 16

    def offer(self, values, rng):
        CALLS["codec.offer"] += 1
        assert values.dtype == np.float32 and values.shape[1:] == (256,) and isinstance(rng, np.random.Generator)
        return values.astype("<f2").tobytes()

    def answer(self, offer, values, rng):
        CALLS["codec.answer"] += 1
        theirs = np.frombuffer(offer, "<f2").reshape(values.shape)
        return ((theirs - values) / 2).astype("<f2").tobytes()

    def apply(self, answer, blocks):
        CALLS["codec.apply"] += 1
        return np.frombuffer(answer, "<f2").reshape(blocks, 256).astype(np.float32)
