"""Turns a classifier's logits into probabilities that can be believed, and measures them.

    probabilities = softmax(scale * logits + strength * offsets)

The scale is the inverse temperature of Guo et al. 2017 (arXiv 1706.04599). The offsets are the negative logarithms of
the class weights, so they restore the real class shares (King & Zeng 2001, "Logistic Regression in Rare Events Data").
The predicted class stays that of the largest logit, so a rare class is still found.

Scale and strength minimise the log loss on held-out samples, with a prior at 1 for when those are few. A `Summary` has
that loss on a grid. Summaries add up, so members need not share their samples.
"""

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from numpy.polynomial import chebyshev
from numpy.typing import NDArray

Floats = NDArray[np.floating[Any]]
Labels = NDArray[np.integer[Any]]

LOG_SCALES = -2.5, 1.5  # the range of the scale's logarithm
STRENGTHS = 0.0, 2.0
GRID = 13, 9  # the losses in a summary, at Chebyshev nodes of these two ranges
FINE_GRID = 161, 81  # they are interpolated to this many
# The standard deviations of the prior. Values from 0.2 to 0.4 do equally well (analysis/bench/probabilities.py).
LOG_SCALE_SIGMA = STRENGTH_SIGMA = 0.3
SUMMARISED_LOGITS_MAX = 200_000  # a summary takes every n-th sample if there are more
LOSS_RANGE = 1e-6, 1e3  # of a summary's values, which are sent as 16-bit logarithms
LEVEL_MAX = 2**16 - 1
MARGIN_BINS = 48  # for the pooled AUC; equally wide in asinh(margin)
ASINH_MARGIN_MAX = 3.0
_HEADER = struct.Struct("<I?")
SUMMARY_BYTES = _HEADER.size + 2 * math.prod(GRID) + 2 * 2 * MARGIN_BINS


class Calibration(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model's calibration. `offsets` has a number for each class, or is empty. The default changes nothing."""

    scale: float = 1.0
    offsets: tuple[float, ...] = ()

    def log_probabilities(self, logits: Floats) -> Floats:
        """Return float64[n, classes], given logits of that shape."""
        return _log_softmax(self.scale * logits.astype(np.float64) + (self.offsets or 0.0))


UNCALIBRATED = Calibration()


@dataclass(frozen=True, slots=True)
class Summary:
    """What a calibration needs to know about one member's held-out samples.

    Attributes:
        samples: Their number.
        is_weighted: Whether the member trained with class weights.
        losses: float[GRID], their mean log loss.
        margins: int[2, MARGIN_BINS], a histogram of each class's margins if there are two classes, and otherwise 0.
    """

    samples: float
    is_weighted: bool
    losses: Floats
    margins: Labels

    @classmethod
    def of(cls, logits: Floats, labels: Labels, offsets: Floats, *, is_weighted: bool) -> Summary:
        """Summarise finite logits, float[n, classes] with n > 0. `offsets` is float[classes]."""
        stride = -(-logits.size // SUMMARISED_LOGITS_MAX)
        logits, labels = logits[::stride].astype(np.float64), labels[::stride]
        scales, strengths = np.exp(_nodes(LOG_SCALES, GRID[0])), _nodes(STRENGTHS, GRID[1] if offsets.any() else 1)
        losses = [[_loss(_log_softmax(a * logits + s * offsets), labels) for s in strengths] for a in scales]
        margins = np.zeros((2, MARGIN_BINS), np.int64)
        if logits.shape[1] == 2:
            bins = (np.arcsinh(logits[:, 1] - logits[:, 0]) / ASINH_MARGIN_MAX + 1) / 2 * MARGIN_BINS
            np.add.at(margins, (labels, np.clip(bins, 0, MARGIN_BINS - 1).astype(int)), 1)
        return cls(len(labels), is_weighted, np.broadcast_to(np.clip(losses, *LOSS_RANGE), GRID), margins)

    def encode(self) -> bytes:
        levels = np.rint(np.interp(np.log(self.losses), np.log(LOSS_RANGE), (0, LEVEL_MAX)))
        numbers = np.minimum(np.concatenate([levels.ravel(), self.margins.ravel()]), LEVEL_MAX)
        return _HEADER.pack(int(self.samples), self.is_weighted) + numbers.astype("<u2").tobytes()

    @classmethod
    def decode(cls, data: bytes) -> Summary | None:
        """Return None unless `data` is a valid summary."""
        if len(data) != SUMMARY_BYTES:
            return None
        samples, is_weighted = _HEADER.unpack_from(data)
        levels, margins = np.split(np.frombuffer(data, "<u2", offset=_HEADER.size).astype(np.int64), [math.prod(GRID)])
        losses = np.exp(np.interp(levels, (0, LEVEL_MAX), np.log(LOSS_RANGE))).reshape(GRID)
        return cls(samples, is_weighted, losses, margins.reshape(2, -1)) if samples else None


def fit(summaries: Sequence[Summary], offsets: Floats) -> tuple[Calibration, float]:
    """Return the best calibration for these summaries, of which there is at least one, and their log loss with it."""
    samples = sum(summary.samples for summary in summaries)
    losses = np.sum([summary.samples / samples * summary.losses for summary in summaries], axis=0)
    # The logarithm is smoother than the loss, and keeps the interpolation positive.
    fine = np.exp(_interpolation(GRID[0], FINE_GRID[0]) @ np.log(losses) @ _interpolation(GRID[1], FINE_GRID[1]).T)
    log_scales, strengths = np.linspace(*LOG_SCALES, FINE_GRID[0]), np.linspace(*STRENGTHS, FINE_GRID[1])
    if 2 * sum(summary.samples for summary in summaries if summary.is_weighted) <= samples:
        fine, strengths = fine[:, :1], strengths[:1]
    prior = (log_scales[:, None] / LOG_SCALE_SIGMA) ** 2 + ((strengths - 1) / STRENGTH_SIGMA) ** 2
    row, column = np.unravel_index(np.argmin(samples * fine + prior / 2), fine.shape)
    return _rounded(math.exp(log_scales[row]), strengths[column] * offsets), float(fine[row, column])


def pooled_auc(summaries: Sequence[Summary]) -> float | None:
    """Return the area under the ROC curve to about 0.005, or None unless there are samples of exactly two classes."""
    negatives, positives = np.sum([summary.margins for summary in summaries], axis=0)
    return _auc(negatives, positives)


def probability_metrics(logits: Floats, labels: Labels, calibration: Calibration) -> dict[str, float]:
    """Return "log_loss" in nats, and "auc" if there are two classes and samples of both. {} for invalid logits."""
    if not (len(labels) and np.isfinite(logits).all()):
        return {}
    metrics = {"log_loss": _loss(calibration.log_probabilities(logits), labels)}
    if logits.shape[1] == 2:
        margins, ranks = np.unique(logits[:, 1].astype(np.float64) - logits[:, 0], return_inverse=True)
        auc = _auc(*(np.bincount(ranks[labels == label], minlength=len(margins)) for label in (0, 1)))
        metrics |= {} if auc is None else {"auc": auc}
    return metrics


def _auc(negatives: Labels, positives: Labels) -> float | None:
    """Take each class's counts by rising margin. Ties count half (Hanley & McNeil 1982)."""
    pairs = float(negatives.sum()) * float(positives.sum())
    return float(positives @ (np.cumsum(negatives) - negatives / 2) / pairs) if pairs else None


def _rounded(scale: float, offsets: Floats) -> Calibration:
    """Round, so that members agree whatever their CPUs."""
    offsets = offsets.round(4) + 0.0
    return Calibration(round(scale, 4), tuple(offsets.tolist()) if offsets.any() else ())


def _nodes(bounds: tuple[float, float], count: int) -> Floats:
    """Return Chebyshev nodes that include both bounds, or for a count of 1 the lower bound."""
    return np.asarray(np.interp(-np.cos(np.linspace(0, np.pi, count)), (-1, 1), bounds))


def _interpolation(nodes: int, points: int) -> Floats:
    """Return the matrix that takes a polynomial's values at the nodes to those at evenly spaced points."""
    at_nodes, at_points = (
        chebyshev.chebvander(x, nodes - 1) for x in (_nodes((-1, 1), nodes), np.linspace(-1, 1, points))
    )
    return np.asarray(at_points @ np.linalg.inv(at_nodes))


def _log_softmax(logits: Floats) -> Floats:
    shifted = logits - logits.max(axis=1, keepdims=True)
    return np.asarray(shifted - np.log(np.exp(shifted).sum(axis=1, keepdims=True)))


def _loss(log_probabilities: Floats, labels: Labels) -> float:
    return float(-log_probabilities[np.arange(len(labels)), labels].mean())
