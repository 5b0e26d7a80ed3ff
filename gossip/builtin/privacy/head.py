"""Chooses the classifier head to save after training on photos with differential privacy.

A private member publishes the noised sum of each class's feature vectors, encoded as synthetic samples. A
nearest-class-mean head can be computed from these sums.

That head is more robust than the trained head, which any dishonest member can influence through its model updates.
`pool_class_means` limits the weight of each member's sums. Prediction uses cosine similarity, so a forged mean captures
only the photos that are nearer to it than to the mean of their true class.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import parameter_slots
from gossip.builtin.models.model import Model
from gossip.builtin.privacy.class_sums import CLASS_SPREAD, Samples, pool_class_means
from gossip.builtin.privacy.gaussian import Floats
from gossip.data.chunks import are_values_in_range, decode_chunk_samples
from gossip.data.recipes import Recipe

LOGIT_SCALE = 16.0  # a logit is the cosine similarity times this factor
ABSENT_CLASS_BIAS = -100.0  # the bias of a class of which no member has samples
# The trained head is kept if its mean margin is at least this fraction of the computed head's. The fraction is about
# 0.9 if all members are honest, and about 0.5 if one member has wrong labels.
MARGIN_RATIO_MIN = 0.7


def head_from_sums(
    model: Model, recipe: Recipe, trained_parameters: NDArray[np.float32], parcels: Sequence[bytes], member_count: int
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
    decoded_samples = (_decode_samples(parcel, recipe) for parcel in parcels)
    releases = [samples for samples in decoded_samples if samples]
    if not recipe.backbone or len(model.layers) != 1 or 2 * len(releases) <= member_count:
        return None
    directions, present_classes = pool_class_means(releases, len(recipe.classes))
    if len(present_classes) < 2:
        return None
    weights = np.zeros((len(recipe.classes), directions.shape[1]))
    biases = np.full(len(recipe.classes), ABSENT_CLASS_BIAS)
    weights[present_classes] = LOGIT_SCALE * directions
    biases[present_classes] = 0.0
    parameters = np.zeros_like(trained_parameters)
    weight_slot, bias_slot = parameter_slots(model)
    # The directions apply to raw features. So the weights and biases undo the model's input normalisation.
    parameters[weight_slot.start : weight_slot.end] = (weights * recipe.std[0]).ravel()
    parameters[bias_slot.start : bias_slot.end] = biases + recipe.mean[0] * weights.sum(axis=1)
    if len(releases) >= member_count:
        return parameters
    # Compare both heads on the estimated class means, whose norm is about CLASS_SPREAD.
    inputs = (CLASS_SPREAD * directions - recipe.mean[0]) / recipe.std[0]
    computed_margins = _margins(model, parameters, (inputs, present_classes))
    trained_margins = _margins(model, trained_parameters, (inputs, present_classes))
    return None if trained_margins.mean() >= MARGIN_RATIO_MIN * computed_margins.mean() else parameters


def _margins(model: Model, parameters: NDArray[np.float32], samples: Samples) -> Floats:
    """Return each sample's distance to the nearest decision boundary of its class, negative if it is misclassified."""
    weights, biases = (
        parameters[slot.start : slot.end].reshape(slot.shape).astype(np.float64) for slot in parameter_slots(model)
    )
    margins = []
    for inputs, label in zip(*samples, strict=True):
        logits = weights @ inputs + biases
        norms = np.linalg.norm(weights[label] - weights, axis=1)
        margins.append(np.delete((logits[label] - logits) / np.maximum(norms, 1e-12), label).min())
    return np.array(margins)


def _decode_samples(parcel: bytes, recipe: Recipe) -> Samples | None:
    """Decode a member's serialised samples. Return None if they are empty or invalid."""
    images, labels = decode_chunk_samples(parcel, recipe.shape, recipe.dtype)
    if not len(labels) or labels.max() >= len(recipe.classes) or not are_values_in_range(images):
        return None
    return images.reshape(len(labels), -1).astype(np.float64), labels.astype(np.intp)
