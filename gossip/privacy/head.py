"""Chooses, at the end of a run on photos, between the trained head and the one that follows from the class sums.

Any member can move the trained head. The other one depends on no update, and on each member's sums only as far as
`pooled` allows. It chooses the nearest class mean by cosine, so a false mean wins only the photos that are nearer to it
than to their own.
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
# The share of the computed head's mean margin that a trained one must have. Honest swarms have about 0.9, and one
# that a member with wrong labels has spoiled about 0.5.
MARGIN_MIN = 0.7


def head_from_sums(
    model: Model, recipe: Recipe, trained: NDArray[np.float32], parcels: Sequence[bytes], members: int
) -> NDArray[np.float32] | None:
    """Parameters to save in place of `trained`, or None. parcels: one of each private member, of `members` in all.

    Sums count only if most members have released some. If not all have, the trained head knows more than the sums,
    and stays unless it leaves the class means little margin.
    """
    releases = [each for parcel in parcels if (each := _samples(parcel, recipe))]
    if not recipe.backbone or len(model.layers) != 1 or 2 * len(releases) <= members:
        return None
    directions, held = pooled(releases, len(recipe.classes))
    if len(held) < 2:
        return None
    weights, biases = np.zeros((len(recipe.classes), directions.shape[1])), np.full(len(recipe.classes), NEVER)
    weights[held], biases[held] = SHARPNESS * directions, 0.0
    x, (of_weights, of_biases) = np.zeros_like(trained), slots_of(model)
    x[of_weights.start : of_weights.end] = (weights * recipe.std[0]).ravel()
    x[of_biases.start : of_biases.end] = biases + recipe.mean[0] * weights.sum(axis=1)
    if len(releases) >= members:
        return x
    inputs = (SPREAD * directions - recipe.mean[0]) / recipe.std[0]
    ours, theirs = (_margins(model, each, (inputs, held)) for each in (x, trained))
    return None if theirs.mean() >= MARGIN_MIN * ours.mean() else x


def _margins(model: Model, x: NDArray[np.float32], samples: Samples) -> Floats:
    """How far each sample is from the nearest boundary of its class; negative beyond it."""
    weights, biases = (x[slot.start : slot.end].reshape(slot.shape).astype(np.float64) for slot in slots_of(model))
    found = []
    for inputs, label in zip(*samples, strict=True):
        logits, lengths = weights @ inputs + biases, np.linalg.norm(weights[label] - weights, axis=1)
        found.append(np.delete((logits[label] - logits) / np.maximum(lengths, 1e-12), label).min())
    return np.array(found)


def _samples(parcel: bytes, recipe: Recipe) -> Samples | None:
    images, labels = samples_in(parcel, recipe.shape, recipe.dtype)
    if not len(labels) or labels.max() >= len(recipe.classes) or not are_bounded(images):
        return None
    return images.reshape(len(labels), -1).astype(np.float64), labels.astype(np.intp)
