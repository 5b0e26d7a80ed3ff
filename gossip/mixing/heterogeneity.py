"""Tells whether members' data are IID: by their labels where those can be compared, and else by their updates.

Members with IID data differ by the noise of their batches: an exchange undoes some of it, and the next one pulls
elsewhere, or back. With non-IID data each member's own steps keep leading away from the others', and every exchange
pulls it back the same way. The distance between models does not tell the two apart.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import HeterogeneityConfig
from gossip.mixing.update import Update

EVERY = 16  # of a block's coordinates, one in so many is watched


def are_labels_alike(own: np.ndarray, held_out: np.ndarray, config: HeterogeneityConfig) -> bool:
    """Whether each class has about the same share of a node's labels, uint16[m], and of held-out ones, uint16[n]."""
    classes = 1 + int(max(own.max(initial=0), held_out.max(initial=0)))
    shares = [np.bincount(labels, minlength=classes) / max(1, labels.size) for labels in (own, held_out)]
    chance = sum(math.sqrt(classes / max(1, labels.size)) for labels in (own, held_out)) / 2
    distance = np.abs(shares[0] - shares[1]).sum() / 2
    return bool(distance <= min(config.label_distance + chance, config.label_distance_max))


def entropy(labels: np.ndarray) -> float:
    """Of labels, uint16[n], in nats: the cross-entropy of the best model that ignores the samples."""
    counts = np.bincount(labels)
    shares = counts[counts > 0] / labels.size
    return float(-np.sum(shares * np.log(shares)))


class UpdateAlignment:
    """The cosine between each update and the mean of earlier ones, over all peers. Takes 1/16 of the model's memory."""

    def __init__(self, n_blocks: int, config: HeterogeneityConfig) -> None:
        self._config = config
        self._mean = np.zeros((n_blocks, BLOCK // EVERY), np.float32)
        self._sums = np.zeros(3)  # moving averages of mean x update, mean^2 and update^2
        self._seen = 0  # updates to blocks that had been updated before
        self._non_iid_until = config.known_from  # by that count
        self._clear_until = 0  # likewise
        self.is_reported = False  # another member has clear evidence

    @property
    def value(self) -> float:
        """-1 to 1; 0 while it is unknown."""
        product, mean, update = self._sums
        is_known = self._seen >= self._config.known_from and mean * update > 0.0
        return float(product / math.sqrt(mean * update)) if is_known else 0.0

    @property
    def seems_iid(self) -> bool:
        """Whether updates point back and forth. False while that is unknown."""
        return self.value < self._config.iid_below and not self.seems_non_iid

    @property
    def seems_non_iid(self) -> bool:
        """Whether updates keep pointing the same way. True while that is unknown."""
        return self.is_reported or self._seen < self._non_iid_until or self.value > self._config.non_iid_above

    @property
    def is_clear(self) -> bool:
        """Whether our own updates have left no doubt that data are non-IID."""
        return self._seen < self._clear_until

    @property
    def is_established(self) -> bool:
        """Whether data are known to be non-IID, by our updates or another member's."""
        return self.is_reported or self._config.known_from <= self._seen < self._non_iid_until

    def add(self, update: Update, failed: NDArray[np.bool_]) -> None:
        """failed: bool[blocks of the update], true where nothing was mixed."""
        config, blocks = self._config, update.blocks[~failed]
        if not blocks.size:
            return
        change = update.levels[~failed, ::EVERY] * update.by[~failed, None]
        mean = self._mean[blocks]
        self._mean[blocks] = mean + config.direction_weight * (change - mean)
        sums = np.vdot(mean, change), np.vdot(mean, mean), np.vdot(change, change)
        if sums[1] > 0.0:
            self._seen += 1
            self._sums += max(config.cosine_weight, 1 / self._seen) * (np.array(sums) - self._sums)
            if self.value > (config.latch_above if self._seen >= config.latch_from else config.clear_above):
                self._non_iid_until = self._seen + max(config.latch_for, config.latch_growth * self._seen)
            if self.value > config.clear_above:
                self._clear_until = self._non_iid_until

    def state(self) -> dict[str, Any]:
        """The cosine and its latch as plain JSON, without the mean update."""
        sums = np.nan_to_num(self._sums, posinf=0.0, neginf=0.0).tolist()
        return {"sums": sums, "seen": self._seen, "non_iid_until": self._non_iid_until}

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from `state`. Raises KeyError, TypeError or ValueError where it is of another form."""
        self._sums[:] = state["sums"]
        self._seen, self._non_iid_until = int(state["seen"]), int(state["non_iid_until"])
