"""Are other members' data like ours? Told by labels where they are known, and by exchanges where they are not.

Members with like data differ by the noise of their batches: an exchange undoes some of it, and the next one pulls
elsewhere, or back. Where data are unlike, each member's own steps lead away from the others' time and again, and every
exchange pulls it back the same way. The distance between models does not tell the two apart.
"""

from __future__ import annotations

import math

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import RANGES

EVERY = 16  # of a block's coordinates one in so many is looked at
NEWEST = 0.2  # weight of a block's newest displacement in its usual one
RECENT = 0.02  # weight of the newest exchange in the result: about the last 50 count
KNOWN_FROM = 20  # exchanges
# Three members with other digits each are pulled with a cosine of .1 to .5, four with other kinds of text with .0 to
# .35, and members with like data with -.04 to -.2 (analysis/bench/torch_unlike.py).
ALIKE_BELOW, STEADY_ABOVE = -0.03, 0.03
# A cosine that leaves no doubt, and the exchanges for which it counts. A member that corrects its drift (drift.py) is
# hardly pulled any more, though its data are as unlike as before.
CLEAR_ABOVE, CLEAR_FOR = 0.07, 1_000
# Exchanges before which nothing is clear: in the first steps all models go the same way, so whoever began a moment
# earlier pulls the others steadily, whatever their data.
CLEAR_FROM = 60

# How far apart the labels of a shard and of held-out samples may be, as the share of samples that would need another
# label; more where there are so few that chance alone makes a difference, but never more than the second number.
LABELS_APART, LABELS_APART_MAX = 0.1, 0.3


def are_labels_alike(own: np.ndarray, held_out: np.ndarray) -> bool:
    """Whether each class has about the same share of a node's labels, uint16[m], and of held-out ones, uint16[n]."""
    classes = 1 + int(max(own.max(initial=0), held_out.max(initial=0)))
    shares = [np.bincount(labels, minlength=classes) / max(1, labels.size) for labels in (own, held_out)]
    chance = sum(math.sqrt(classes / max(1, labels.size)) for labels in (own, held_out)) / 2
    return bool(np.abs(shares[0] - shares[1]).sum() / 2 <= min(LABELS_APART + chance, LABELS_APART_MAX))


def entropy(labels: np.ndarray) -> float:
    """Of labels, uint16[n], in nats: the cross-entropy of the best model that does not look at the samples."""
    counts = np.bincount(labels)
    shares = counts[counts > 0] / labels.size
    return float(-np.sum(shares * np.log(shares)))


class SteadyPull:
    """Remembers where exchanges usually move each block, in a sixteenth of the model's size."""

    def __init__(self, n_blocks: int) -> None:
        self._usual = np.zeros((n_blocks, BLOCK // EVERY), np.float32)
        self._sums = np.zeros(3)  # recent means of usual x now, usual^2 and now^2
        self._seen = 0  # exchanges that moved blocks which had been moved before
        self._steady_until = KNOWN_FROM  # of these

    @property
    def value(self) -> float:
        """The cosine between exchanges' displacements and the usual ones, -1 to 1; 0 while it is unknown."""
        product, usual, now = self._sums
        return float(product / math.sqrt(usual * now)) if self._seen >= KNOWN_FROM and usual * now > 0.0 else 0.0

    @property
    def are_data_alike(self) -> bool:
        """False while it is unknown."""
        return self.value < ALIKE_BELOW and not self.is_steady

    @property
    def is_steady(self) -> bool:
        """Whether exchanges keep pulling the same way. True while it is unknown: to learn it late costs more."""
        return self._seen < self._steady_until or self.value > STEADY_ABOVE

    def on_moved(self, blocks: np.ndarray, by: np.ndarray, levels: np.ndarray, failed: np.ndarray) -> None:
        """An exchange has moved blocks, int32[n], by by[n] times levels, int8[n * BLOCK], where it has not failed."""
        blocks = blocks[~failed]
        if not blocks.size:
            return
        moved = levels.reshape(-1, BLOCK)[~failed, ::EVERY] * by[~failed, None].astype(np.float32)
        usual = self._usual[blocks]
        self._usual[blocks] = usual + NEWEST * (moved - usual)
        sums = np.vdot(usual, moved), np.vdot(usual, usual), np.vdot(moved, moved)
        if sums[1] > 0.0:
            self._seen += 1
            self._sums += max(RECENT, 1 / self._seen) * (np.array(sums) - self._sums)
            if self._seen >= CLEAR_FROM and self.value > CLEAR_ABOVE:
                self._steady_until = self._seen + CLEAR_FOR


def displacement(codes: np.ndarray, bits: int, sign: int) -> np.ndarray:
    """What one level moves a block by, float32[n]. codes: uint8[n], of the offer. sign: 1 for who answered, else -1."""
    return (RANGES[codes] * (sign / 2.0**bits)).astype(np.float32)
