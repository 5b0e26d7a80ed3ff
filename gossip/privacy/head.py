"""Chooses, at the end of a run on photos, between the trained classifier head and a head computed from class sums.

Any member can influence the trained head. The computed head depends on no update, and `pooled` limits the
weight of each member's sums. It predicts the nearest class mean by cosine, so a forged mean captures only the photos
that are nearer to it than to the mean of their true class.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import are_bounded, samples_in
from gossip.data.recipes import Recipe
from gossip.models.interface import slots_of
from gossip.models.model import Model
from gossip.privacy.class_sums import SPREAD, Samples, pooled
from gossip.privacy.gaussian import Floats

SHARPNESS = 16.0  # logits per unit of cosine
NEVER = -100.0  # the bias of a class that nobody holds
# The share of the computed head's mean margin that a trained one must have. Honest swarms have about 0.9, and a swarm
# with a member whose labels are wrong has about 0.5.
MARGIN_MIN = 0.7


def head_from_sums(
    model: Model, recipe: Recipe, trained: NDArray[np.float32], parcels: Sequence[bytes], members: int
) -> NDArray[np.float32] | None:
    """Compute a nearest-class-mean head, if it should replace the trained head.

    The sums are used only if most members have released them. If some have not, the trained head has seen more data,
    so it is kept unless its margin on the class means is small.

    Args:
        model: The head's architecture.
        recipe: The swarm's classes and feature normalisation.
        trained_parameters: The parameters at the end of training.
        parcels: The serialised synthetic samples of each private member.
        member_count: The number of all members, private or not.

    Returns:
        The parameters to save, or None to keep the trained head.
    """
    decoded_parcels = (_samples(parcel, recipe) for parcel in parcels)
    releases = [samples for samples in decoded_parcels if samples]
    if not recipe.backbone or len(model.layers) != 1 or 2 * len(releases) <= members:
        return None
    directions, held = pooled(releases, len(recipe.classes))
    if len(held) < 2:
        return None
    weights = np.zeros((len(recipe.classes), directions.shape[1]))
    biases = np.full(len(recipe.classes), NEVER)
    weights[held] = SHARPNESS * directions
    biases[held] = 0.0
    x = np.zeros_like(trained)
    of_weights, of_biases = slots_of(model)
    x[of_weights.start : of_weights.end] = (weights * recipe.std[0]).ravel()
    x[of_biases.start : of_biases.end] = biases + recipe.mean[0] * weights.sum(axis=1)
    if len(releases) >= members:
        return x
    inputs = (SPREAD * directions - recipe.mean[0]) / recipe.std[0]
    ours = _margins(model, x, (inputs, held))
    theirs = _margins(model, trained, (inputs, held))
    return None if theirs.mean() >= MARGIN_MIN * ours.mean() else x


def _margins(model: Model, x: NDArray[np.float32], samples: Samples) -> Floats:
    """Return each sample's distance to the nearest decision boundary of its class, negative if it is misclassified."""
    weights, biases = (x[slot.start : slot.end].reshape(slot.shape).astype(np.float64) for slot in slots_of(model))
    found = []
    for inputs, label in zip(*samples, strict=True):
        logits = weights @ inputs + biases
        lengths = np.linalg.norm(weights[label] - weights, axis=1)
        found.append(np.delete((logits[label] - logits) / np.maximum(lengths, 1e-12), label).min())
    return np.array(found)


def _samples(parcel: bytes, recipe: Recipe) -> Samples | None:
    """Decode a member's serialised samples. Return None if they are empty or invalid."""
    images, labels = samples_in(parcel, recipe.shape, recipe.dtype)
    if not len(labels) or labels.max() >= len(recipe.classes) or not are_bounded(images):
        return None
    return images.reshape(len(labels), -1).astype(np.float64), labels.astype(np.intp)
