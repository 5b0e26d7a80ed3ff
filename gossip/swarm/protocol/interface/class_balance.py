"""Detects class imbalance, and computes the balanced accuracy."""

from collections.abc import Collection, Iterable

# Classes count as skewed if the largest class has this many times as many samples as the smallest class. At a ratio of
# 80:20 or more, a model that always predicts the majority class has a deceptively high accuracy. With a milder
# imbalance, the model learns every class without class weights, and weights would only cost accuracy.
SKEW_RATIO_MIN = 4.0
# Minimum number of training samples for a class to be weighted. A smaller class keeps the weight 1, because its label
# may be a typing error, and the model would memorise its samples.
WEIGHTED_SAMPLES_MIN = 4


def is_skewed(samples: Iterable[int]) -> bool:
    """Return whether the classes are imbalanced, given the sample count of each. Empty classes are ignored."""
    nonzero_counts = [count for count in samples if count]
    return bool(nonzero_counts) and max(nonzero_counts) >= SKEW_RATIO_MIN * min(nonzero_counts)


def needs_weights(samples: Iterable[int]) -> bool:
    """Return whether training needs class weights, given the number of training samples of each class."""
    return is_skewed(count for count in samples if count >= WEIGHTED_SAMPLES_MIN)


def balanced_accuracy(counts: Collection[tuple[int, int]]) -> float:
    """Return the mean of the per-class accuracies, from 0 to 1.

    Args:
        counts: (correct predictions, samples) for each class. At least one class must have samples.
    """
    accuracies = [correct / samples for correct, samples in counts if samples]
    return sum(accuracies) / len(accuracies)


def balanced_if_skewed(counts: Collection[tuple[int, int]]) -> float | None:
    """Return the balanced accuracy if the classes are skewed, which makes plain accuracy misleading; else None."""
    return balanced_accuracy(counts) if is_skewed(samples for _, samples in counts) else None
