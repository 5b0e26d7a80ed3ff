"""MobileNetV3-Large as ONNX nodes. Tensors are float32[n, channels, height, width].

A node's first input is the previous node's output, unless `read` names another tensor.
"""

from gossip.builtin.backbones.kernels.layers import Layer, Tensors
from gossip.builtin.backbones.mobilenet_weights import Block, prepare
from gossip.builtin.backbones.onnx_graph import Graph


def add_network(graph: Graph, tensors: Tensors) -> None:
    """Append the network to a graph that ends in normalised images; see `onnx_graph`."""
    weights = prepare(tensors)
    _convolution(graph, weights.stem, stride=2)
    graph.add("HardSwish")
    for block in weights.blocks:
        _block(graph, block)
    _convolution(graph, weights.last)
    graph.add("HardSwish")
    graph.add("GlobalAveragePool")
    _convolution(graph, weights.head)
    graph.add("HardSwish")
    graph.add("Flatten", axis=1)


def _block(graph: Graph, block: Block) -> None:
    residual = graph.last_output
    activation = "HardSwish" if block.hard_swish else "Relu"
    if block.expand:
        _convolution(graph, block.expand)
        graph.add(activation)
    _convolution(graph, block.depthwise, block.stride, groups=len(block.depthwise.bias))
    ungated = graph.add(activation)
    if block.gate:
        squeeze, excite = block.gate
        graph.add("GlobalAveragePool")
        _convolution(graph, squeeze)
        graph.add("Relu")
        _convolution(graph, excite)
        graph.add("Mul", graph.add("HardSigmoid", alpha=1 / 6, beta=0.5), read=ungated)
    _convolution(graph, block.project)
    if block.residual:
        graph.add("Add", residual)


def _convolution(graph: Graph, layer: Layer, stride: int = 1, groups: int = 1) -> None:
    size = layer.weight.shape[2]
    constants = map(graph.constant, layer)
    graph.add("Conv", *constants, kernel_shape=[size] * 2, strides=[stride] * 2, pads=[size // 2] * 4, group=groups)
