"""Finds the layer that caused a non-finite loss, by inspecting the activations of a forward pass.

Non-finite values propagate through all later layers, including ReLU and pooling. The first non-finite activation
therefore identifies the faulty layer: its inputs are finite, so either its weights are non-finite, or its output
overflowed.
"""

from collections.abc import Sequence

import numpy as np

from gossip.builtin.kernels.lanes import LANES
from gossip.builtin.models.layers import Layer


def describe_faulty_layer(
    layers: Sequence[Layer], table: np.ndarray, x: np.ndarray, values: np.ndarray, samples: int
) -> str:
    """Describe the first layer with a non-finite output, as in 'layer 3 "conv 16 5x5": its output overflows'.

    Args:
        layers: The model's layers.
        table: One record per operation, with its sizes and memory offsets (kernels/table.py).
        x: The parameters, float32[>= dim].
        values: The activations of a forward pass, float32[groups, ...], with one row per group of LANES (16) samples.
        samples: The number of samples in that pass.
    """
    values = values[: -(-samples // LANES)]
    for row in table:
        output = values[:, row["output_at"] :][:, : LANES * row["out_height"] * row["out_width"] * row["out_channels"]]
        if not np.isfinite(output).all():
            return f"{_layer_name(layers, row)}: {_failure_reason(row, x)}"
    last = table[-1]
    logits = values[:, last["output_at"] :][:, : LANES * last["out_channels"]]
    return f"the loss itself, after {_layer_name(layers, last)}: its outputs reach {np.abs(logits).max():.1g}"


def _layer_name(layers: Sequence[Layer], row: np.void) -> str:
    return f'layer {row["layer_index"] + 1} "{layers[row["layer_index"]].text}"'


def _failure_reason(row: np.void, x: np.ndarray) -> str:
    if row["parameters_end"]:
        parameters = x[row["weights_at"] : row["parameters_end"]]
        if not np.isfinite(parameters).all():
            return "its weights are not finite any more"
        return f"its output overflows, with weights of up to {np.abs(parameters).max():.1g}"
    return "its output overflows"
