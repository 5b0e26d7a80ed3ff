"""Takes a network's initial parameters from a trained model instead of random numbers.

The two networks must have the same layers, except that the output layer may have a different number of classes. In that
case, the output layer is initialised randomly, unless the new classes include all old ones.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from gossip.builtin.models.layers import Layer
from gossip.builtin.models.layout import parameter_layout
from gossip.builtin.models.portable import PortableModel
from gossip.errors import SpecError


@dataclass(frozen=True, slots=True, eq=False)
class PretrainedInit:
    """Pretrained initial parameters by name. `fresh` lists the parameters that are initialised randomly instead."""

    parameters: dict[str, np.ndarray]
    fresh: tuple[str, ...]


def pretrained_parameters(
    pretrained: PortableModel, layers: Sequence[Layer], classes: Sequence[str] = ()
) -> PretrainedInit:
    """Take a network's initial parameters from a pretrained model.

    Args:
        pretrained: The trained model.
        layers: The layers of the new network.
        classes: The new network's class names. If they include all of the pretrained model's, its output rows are
            reordered to match, and those of further classes are 0.

    Raises:
        SpecError: If the layers or their shapes do not match. The message lists the differences.
    """
    source_layout, target_layout = parameter_layout(pretrained.layers), parameter_layout(layers)
    texts, expected_texts = ([layer.text for layer in chain[:-1]] for chain in (pretrained.layers, layers))
    if texts != expected_texts:
        raise SpecError(f"has different layers: {_first_difference(texts, expected_texts)}")
    head_prefix = f"{len(layers) - 1}."
    mismatches = [
        f"{name} is {list(source_layout[name].shape)}, expected {list(slot.shape)}"
        for name, slot in target_layout.items()
        if source_layout[name].shape != slot.shape and not name.startswith(head_prefix)
    ]
    head_weight_name = f"{head_prefix}dense.weight"  # its shape is (classes, inputs), and the inputs must match
    if source_layout[head_weight_name].shape[1] != target_layout[head_weight_name].shape[1]:
        mismatches.append(
            f"{head_weight_name} takes {source_layout[head_weight_name].shape[1]} values, "
            f"expected {target_layout[head_weight_name].shape[1]}"
        )
    if mismatches:
        raise SpecError(f"does not fit: {'; '.join(mismatches)}")
    parameters = pretrained.parameters
    if set(pretrained.classes) <= set(classes):
        rows = [list(classes).index(class_name) for class_name in pretrained.classes]
        for name in (name for name in target_layout if name.startswith(head_prefix)):
            values, parameters[name] = parameters[name], np.zeros(target_layout[name].shape, np.float32)
            parameters[name][rows] = values
    fresh = tuple(name for name, slot in target_layout.items() if parameters[name].shape != slot.shape)
    parameters = {name: value for name, value in parameters.items() if name not in fresh}
    return PretrainedInit(parameters, fresh)


def _first_difference(texts: Sequence[str], expected_texts: Sequence[str]) -> str:
    for number, (text, expected) in enumerate(zip(texts, expected_texts, strict=False), start=1):
        if text != expected:
            return f'layer {number} is "{text}", expected "{expected}"'
    return f"{len(texts) + 1} of them, expected {len(expected_texts) + 1}"
