"""Builds ONNX graphs node by node, and a backbone as such a graph. Its functions need the onnx package.

The graph of the backbone in the module M is built by `add_network(graph, tensors)` in the module M_onnx. That reads
normalised images, float32[n, 3, side, side], and adds the nodes that end in float32[n, features]. The module is
optional: without it, a backbone does everything but `gossip export`.
"""

from __future__ import annotations

import importlib
import importlib.util
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from gossip import __version__
from gossip.backbones import weights
from gossip.backbones.catalog import Backbone
from gossip.backbones.kernels.layers import MEAN, STD
from gossip.errors import MissingExtraError, SpecError
from gossip.platforms.shell import install_extra

if TYPE_CHECKING:
    from onnx import ModelProto, NodeProto, TensorProto

OPSET = 17  # of 2022: every program that reads ONNX today knows it
IR_VERSION = 8


class Graph:
    """A graph under construction, with one input. `newest` is the tensor that the next node reads."""

    def __init__(self, name_of_input: str, dtype: str, sides: Sequence[int]) -> None:
        """The input is dtype[n, *sides]. Raises MissingExtraError if onnx is not installed."""
        try:
            import onnx
        except ModuleNotFoundError as error:
            raise MissingExtraError(
                f"an export needs the onnx package, which is not installed: {install_extra('onnx')}"
            ) from error
        element_type = onnx.helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
        self._input = onnx.helper.make_tensor_value_info(name_of_input, element_type, ["n", *sides])
        self._nodes: list[NodeProto] = []
        self._constants: list[TensorProto] = []
        self.newest = name_of_input

    def add(self, op_type: str, *other_inputs: str, read: str = "", output: str = "", **attributes: Any) -> str:
        """Add a node that reads `read`, by default the newest tensor. Returns its output, now the newest tensor."""
        from onnx import helper

        output = output or f"{len(self._nodes)}.{op_type.lower()}"
        self._nodes.append(
            helper.make_node(op_type, [read or self.newest, *other_inputs], [output], output, **attributes)
        )
        self.newest = output
        return output

    def constant(self, value: np.ndarray) -> str:
        from onnx import numpy_helper

        name = f"constant_{len(self._constants)}"
        self._constants.append(numpy_helper.from_array(np.asarray(value, order="C"), name))
        return name

    def scalar(self, number: float) -> str:
        """A float32 without dimensions, as the bounds of Clip must be."""
        return self.constant(np.array(number, np.float32))

    def integers(self, *numbers: int) -> str:
        """int64[len(numbers)], as shapes, axes and paddings must be."""
        return self.constant(np.array(numbers, np.int64))

    def normalise(self, mean: Sequence[float] | np.ndarray, std: Sequence[float] | np.ndarray, white: int) -> None:
        """(value / white - mean) / std, as one product and one sum; the channels move from the last axis to axis 1."""
        from onnx import TensorProto

        mean, std = np.array(mean), np.array(std)
        self.add("Cast", to=TensorProto.FLOAT)
        self.add("Mul", self.constant((1 / (white * std)).astype(np.float32)))
        self.add("Add", self.constant((-mean / std).astype(np.float32)))
        self.add("Transpose", perm=[0, 3, 1, 2])

    def finish(self, name: str, output: str, width: int) -> ModelProto:
        """The checked model, whose output float32[n, width] is the newest tensor, flattened."""
        from onnx import TensorProto, checker, helper

        self.add("Flatten", output=output, axis=1)
        result = helper.make_tensor_value_info(output, TensorProto.FLOAT, ["n", width])
        model = helper.make_model(
            helper.make_graph(self._nodes, name, [self._input], [result], self._constants),
            producer_name="gossip",
            producer_version=__version__,
            opset_imports=[helper.make_opsetid("", OPSET)],
            ir_version=IR_VERSION,
        )
        checker.check_model(model, full_check=True)
        return model


def add_backbone(graph: Graph, backbone: Backbone) -> None:
    """From uint8[n, side, side, 3] to float32[n, features] of length 1, as `Extractor.features` computes them.

    Raises SpecError if the backbone has no graph, WeightsError if its weights cannot be had.
    """
    module = f"{backbone.module}_onnx"
    if importlib.util.find_spec(module) is None:
        raise SpecError(
            f"a model with the backbone {backbone.name} cannot be exported, because gossip has no ONNX graph for it; "
            "use the model with gossip predict or gossip.load_model, or train with another --backbone"
        )
    graph.normalise(MEAN, STD, 255)
    importlib.import_module(module).add_network(graph, weights.tensors(backbone))
    features = graph.newest
    graph.add("ReduceL2", axes=[1])
    graph.add("Div", graph.add("Max", graph.scalar(1e-12)), read=features)


def backbone_to_onnx(backbone: Backbone) -> ModelProto:
    """The backbone alone, from "images" to "features". Raises MissingExtraError, and what `add_backbone` raises."""
    graph = Graph("images", "uint8", backbone.shape)
    add_backbone(graph, backbone)
    return graph.finish(backbone.name, "features", backbone.features)
