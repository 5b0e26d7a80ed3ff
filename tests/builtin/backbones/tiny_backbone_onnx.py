"""The ONNX graph of the test backbone in tiny_backbone.py."""

import numpy as np

from gossip.builtin.backbones.kernels.layers import MEAN, STD
from gossip.builtin.backbones.onnx_graph import Graph


def add_network(graph: Graph, tensors: dict[str, np.ndarray]) -> None:
    """Average each image quadrant, undo ImageNet's normalisation, subtract 0.5, and multiply by the weight matrix."""
    graph.add("AveragePool", kernel_shape=[16, 16], strides=[16, 16])
    graph.add("Transpose", perm=[0, 2, 3, 1])
    graph.add("Mul", graph.constant(STD))
    graph.add("Add", graph.constant(MEAN - np.float32(0.5)))
    graph.add("Flatten", axis=1)
    graph.add("MatMul", graph.constant(tensors["matrix"]))
