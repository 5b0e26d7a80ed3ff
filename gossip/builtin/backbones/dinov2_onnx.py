"""DINOv2-small as ONNX nodes, in the patterns that runtimes fuse. Tokens are float32[n, tokens, width].

A node's first input is the previous node's output, unless `read` names another tensor.
"""

import math

import numpy as np

from gossip.builtin.backbones.dinov2_weights import EPSILON, HEADS, PATCH, Block, prepare
from gossip.builtin.backbones.kernels.layers import Layer, Tensors
from gossip.builtin.backbones.onnx_graph import Graph


def add_network(graph: Graph, tensors: Tensors) -> None:
    """Append the network to a graph that ends in normalised images; see `onnx_graph`."""
    weights = prepare(tensors)
    tokens, width = weights.positions.shape
    graph.add("Conv", *map(graph.constant, weights.patches), kernel_shape=[PATCH] * 2, strides=[PATCH] * 2)
    graph.add("Reshape", graph.integers(0, width, tokens - 1))  # in a Reshape, 0 keeps the batch size
    graph.add("Transpose", perm=[0, 2, 1])
    # Prepend a row of zeros, and then add the class token to it along with the position embeddings. Prepending the
    # token with Concat would require knowing the batch size.
    graph.add("Pad", graph.integers(0, 1, 0, 0, 0, 0))
    positions = weights.positions.copy()
    positions[0] += weights.class_token
    graph.add("Add", graph.constant(positions))
    for block in weights.blocks:
        _attention(graph, block, tokens, width)
        _mlp(graph, block)
    graph.add("Gather", graph.constant(np.array(0, np.int64)), axis=1)
    _norm(graph, weights.norm)


def _attention(graph: Graph, block: Block, tokens: int, width: int) -> None:
    residual = graph.last_output
    normalised = _norm(graph, block.norm1)

    def project_to_heads(layer: Layer, order: list[int]) -> str:
        _dense(graph, layer, normalised)
        graph.add("Reshape", graph.integers(0, tokens, HEADS, width // HEADS))
        return graph.add("Transpose", perm=order)

    # The attention's factor 1 / sqrt(head size) is folded into the query's weights. The key is transposed for MatMul.
    query = project_to_heads(block.query.scaled(np.full(width, (width // HEADS) ** -0.5, np.float32)), [0, 2, 1, 3])
    key, value = project_to_heads(block.key, [0, 2, 3, 1]), project_to_heads(block.value, [0, 2, 1, 3])
    graph.add("MatMul", key, read=query)
    graph.add("Softmax", axis=-1)
    graph.add("MatMul", value)
    graph.add("Transpose", perm=[0, 2, 1, 3])
    graph.add("Reshape", graph.integers(0, tokens, width))
    _dense(graph, block.output)
    graph.add("Add", residual)


def _mlp(graph: Graph, block: Block) -> None:
    """Append a block's MLP. GELU is written as five nodes that runtimes fuse, because the operator needs opset 20."""
    residual = graph.last_output
    _norm(graph, block.norm2)
    hidden = _dense(graph, block.fc1)
    graph.add("Div", graph.scalar(math.sqrt(2)))
    graph.add("Erf")
    graph.add("Mul", graph.add("Add", graph.scalar(1)), read=hidden)
    graph.add("Mul", graph.scalar(0.5))
    _dense(graph, block.fc2)
    graph.add("Add", residual)


def _dense(graph: Graph, layer: Layer, read: str = "") -> str:
    graph.add("MatMul", graph.constant(layer.weight.T), read=read)
    return graph.add("Add", graph.constant(layer.bias))


def _norm(graph: Graph, layer: Layer) -> str:
    return graph.add("LayerNormalization", *map(graph.constant, layer), axis=-1, epsilon=EPSILON)
