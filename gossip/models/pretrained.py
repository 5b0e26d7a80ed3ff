"""Takes a network's initial parameters from a trained model instead of random numbers.

Both must have the same layers, except for the last: if its size differs, because the classes do, it starts from random
numbers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from gossip.errors import SpecError
from gossip.models.layers import Layer
from gossip.models.layout import layout_of
from gossip.models.portable import PortableModel


@dataclass(frozen=True, slots=True, eq=False)
class Start:
    """Pretrained initial parameters by name. `fresh` lists the parameters that are initialised randomly instead."""

    parameters: dict[str, np.ndarray]
    fresh: tuple[str, ...]


def start_of(found: PortableModel, layers: Sequence[Layer], classes: Sequence[str] = ()) -> Start:
    """Take a network's initial parameters from a pretrained model.

    Args:
        pretrained: The trained model.
        layers: The layers of the new network.
        classes: Its class names. If the pretrained model has the same ones, its output rows are reordered to match.

    Raises:
        SpecError: If the layers or their shapes do not match. The message lists the differences.
    """
    theirs, ours = layout_of(found.layers), layout_of(layers)
    texts, wanted = ([layer.text for layer in chain[:-1]] for chain in (found.layers, layers))
    if texts != wanted:
        raise SpecError(f"has different layers: {_first_difference(texts, wanted)}")
    last = f"{len(layers) - 1}."
    others = [
        f"{name} is {list(theirs[name].shape)}, expected {list(slot.shape)}"
        for name, slot in ours.items()
        if theirs[name].shape != slot.shape and not name.startswith(last)
    ]
    weights = f"{last}dense.weight"
    if theirs[weights].shape[1] != ours[weights].shape[1]:
        others.append(f"{weights} takes {theirs[weights].shape[1]} values, expected {ours[weights].shape[1]}")
    if others:
        raise SpecError(f"does not fit: {'; '.join(others)}")
    fresh = tuple(name for name in ours if theirs[name].shape != ours[name].shape)
    parameters = {name: value for name, value in found.parameters.items() if name not in fresh}
    if tuple(classes) != found.classes and sorted(classes) == sorted(found.classes):
        rows = [found.classes.index(each) for each in classes]
        parameters |= {name: value[rows] for name, value in parameters.items() if name.startswith(last)}
    return Start(parameters, fresh)


def _first_difference(theirs: Sequence[str], ours: Sequence[str]) -> str:
    for number, (text, wanted) in enumerate(zip(theirs, ours, strict=False), start=1):
        if text != wanted:
            return f'layer {number} is "{text}", expected "{wanted}"'
    return f"{len(theirs) + 1} of them, expected {len(ours) + 1}"
