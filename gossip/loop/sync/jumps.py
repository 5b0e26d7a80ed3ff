"""Detects a *jump*: a user's loop has replaced its weights by unrelated ones, for example with `load_state_dict`.

Peers need many exchanges to be sure that such a model is an outlier, and some of its values reach their models in the
meantime. The member itself can tell at once. Training changes the signs of few weights between two reports of steps,
whereas unrelated weights differ in half of their signs.
"""

import numpy as np

from gossip.codec.interface import Vector

SAMPLED_VALUES = 2048
VALUES_MIN = 200  # fewer non-zero values give too noisy a share of changed signs
JUMP_SHARE = 0.4  # the share of changed signs that marks a jump
# The interval before a jump must stay below this share. A fast loop may change many signs in every interval, most of
# all at the start of a run.
CALM_SHARE = 0.2


class JumpDetector:
    """Compares the signs of a sample of the weights from one call to the next. Create a new one after a download."""

    def __init__(self) -> None:
        self._signs: Vector | None = None
        self._was_calm = False

    def has_jumped(self, x: Vector) -> bool:
        """Return whether the flat weights `x` are unrelated to those of the last call, which had changed little."""
        # An odd stride visits all columns of a layer whose width is a power of two.
        signs = np.sign(x[:: x.size // SAMPLED_VALUES | 1])
        previous, self._signs = self._signs, signs
        if previous is None or (compared := np.count_nonzero(signs * previous)) < VALUES_MIN:
            return False
        changed_share = np.count_nonzero(signs * previous < 0) / compared
        was_calm, self._was_calm = self._was_calm, bool(changed_share < CALM_SHARE)
        return was_calm and bool(changed_share > JUMP_SHARE)
