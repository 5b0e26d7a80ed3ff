"""Whether classes are skewed, and the accuracy that counts each of them equally."""

from __future__ import annotations

from collections.abc import Collection, Iterable

# Classes are skewed where the largest has so many times the samples of the smallest: from 80 to 20 on, a model that
# always answers the larger one looks good. Weighting milder differences costs accuracy, and no class is lost without.
SKEWED_FROM = 4.0
# A class with fewer samples to train on keeps the weight 1. They may be typing errors, and would be learnt by heart.
WEIGHTED_FROM = 4


def is_skewed(samples: Iterable[int]) -> bool:
    """samples: how many each class has. Classes without any do not count."""
    present = [count for count in samples if count]
    return bool(present) and max(present) >= SKEWED_FROM * min(present)


def needs_weights(samples: Iterable[int]) -> bool:
    """Whether the classes that can be weighted are skewed. samples: how many of each class there are to train on."""
    return is_skewed(count for count in samples if count >= WEIGHTED_FROM)


def balanced_accuracy(counts: Collection[tuple[int, int]]) -> float:
    """The mean of the classes' accuracies, 0 to 1. counts: (right, samples) by class, at least one with samples."""
    shares = [right / samples for right, samples in counts if samples]
    return sum(shares) / len(shares)


def balanced_if_skewed(counts: Collection[tuple[int, int]]) -> float | None:
    """`balanced_accuracy` where plain accuracy would favour a model that ignores the rare classes; else None."""
    return balanced_accuracy(counts) if is_skewed(samples for _, samples in counts) else None
