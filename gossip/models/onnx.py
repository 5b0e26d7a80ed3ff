"""Writes a portable model as an ONNX file, for programs that run it without gossip.

Input "images": uint8[n, height, width, channels], pixels as in an image file; the normalisation is part of the graph.
Output "logits": float32[n, classes]; their softmax gives the probabilities. The names of the classes are metadata.

The input of a table's model is "rows": float32[n, columns], the numbers as they are in the table, NaN where one is
missing; the graph scales them. Metadata: "columns", a list of (name, low, high) for the usual ranges, and "label".
A model of other features takes "features": float32[n, height, width, channels].

Tensors in between are float32[n, channels, height, width], as ONNX requires; a vector has a height and width of 1. A
dense layer counts the values of an image row by row, column by column, channel by channel, so the graph transposes an
image before it flattens it. Only this module needs the onnx package.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from gossip import __version__
from gossip.errors import MissingExtraError, SpecError
from gossip.models.layers import Layer, Shape
from gossip.models.portable import PortableModel
from gossip.util.atomic_files import write_atomically
from gossip.util.table_scale import REACH, SHARE_MAX

if TYPE_CHECKING:
    from onnx import ModelProto, NodeProto, TensorProto

OPSET = 17  # of 2022: every program that reads ONNX today knows it
IR_VERSION = 8
EPSILON = 1e-5  # of every normalisation, as kernels/norm.py has it


def to_onnx(found: PortableModel, name: str = "gossip") -> ModelProto:
    """The model as an ONNX graph, checked. Raises MissingExtraError if onnx is not installed."""
    try:
        import onnx
    except ModuleNotFoundError as error:
        raise MissingExtraError(
            "an export needs the onnx package, which is not installed: pip install 'gossip-sgd[onnx]'"
        ) from error
    from onnx import TensorProto, helper

    graph = _Graph(found)
    name_of_input, sides = input_of(found)
    kind = TensorProto.FLOAT if found.columns or found.dtype == "float32" else TensorProto.UINT8
    given = helper.make_tensor_value_info(name_of_input, kind, ["n", *sides])
    logits = helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["n", len(found.classes)])
    model = helper.make_model(
        helper.make_graph(graph.nodes, name, [given], [logits], graph.constants),
        producer_name="gossip",
        producer_version=__version__,
        opset_imports=[helper.make_opsetid("", OPSET)],
        ir_version=IR_VERSION,
    )
    layers = [layer.text for layer in found.layers]
    told = {"classes": json.dumps(found.classes), "layers": json.dumps(layers)}
    if found.columns:
        told |= {"columns": json.dumps(found.columns), "label": found.label}
    helper.set_model_props(model, told)
    onnx.checker.check_model(model, full_check=True)
    return model


def input_of(found: PortableModel) -> tuple[str, tuple[int, ...]]:
    """(name, shape without n) of what the graph reads."""
    if found.columns:
        return "rows", (len(found.columns),)
    return "features" if found.dtype == "float32" else "images", found.shape


def save_onnx(found: PortableModel, out: Path) -> dict[str, Any]:
    """Write the file, and return a description of it for --json. Raises SpecError, MissingExtraError."""
    model = to_onnx(found, out.stem)
    data = model.SerializeToString()
    try:
        write_atomically(out, data)
    except OSError as error:
        raise SpecError(f"{out}: cannot be written ({error.strerror}); choose another place") from error
    return {
        "onnx": str(out),
        "bytes": len(data),
        "opset": OPSET,
        "input": ["n", *input_of(found)[1]],
        "classes": list(found.classes),
        "parameters": found.x.size,
    }


class _Graph:
    """A graph under construction. `_newest` is the tensor that the next node reads."""

    def __init__(self, found: PortableModel) -> None:
        self.nodes: list[NodeProto] = []
        self.constants: list[TensorProto] = []
        self._marked: dict[str, str] = {}
        self._parameters = found.parameters
        self._newest, _ = input_of(found)
        if found.columns:
            self._scale(found)
        self._normalise(found)
        for number, layer in enumerate(found.layers):
            self._add_layer(number, layer)
        self._add("Flatten", output="logits", axis=1)

    def _add_layer(self, number: int, layer: Layer) -> None:
        own = {
            name.rpartition(".")[2]: parameter
            for name, parameter in self._parameters.items()
            if name.startswith(f"{number}.")
        }
        sides: dict[str, Any] = {"kernel_shape": [layer.kernel] * 2, "strides": [layer.kernel] * 2}
        match layer.kind:
            case "dense":
                self._dense(layer, own)
            case "conv":
                self._conv(layer, own)
            case "maxpool":
                self._add("MaxPool", **sides)
            case "avgpool":
                self._add("AveragePool", **sides)
            case "batchnorm":
                own["variance"] = np.maximum(own["variance"], 0)  # exchanges round it, perhaps to less than 0
                texts = [self._constant(own[key]) for key in ("weight", "bias", "mean", "variance")]
                self._add("BatchNormalization", *texts, epsilon=EPSILON)
            case "groupnorm":
                self._groupnorm(layer, own)
            case "relu":
                self._add("Relu")
            case "mark":
                self._marked[layer.name] = self._newest
            case "add":
                self._add("Add", self._shortcut(layer))

    # -- Layers ----------------------------------------------------------------------------------------------

    def _scale(self, found: PortableModel) -> None:
        """Rows of numbers as the images that gossip.data.sources.scaling makes of them."""
        height, width, _ = found.shape
        lows, highs = np.array([column[1:] for column in found.columns]).T
        rows = self._newest
        is_missing = self._add("IsNaN")
        self._add("Sub", self._constant(lows.astype(np.float32)), read=rows)
        shares = self._add("Div", self._constant((highs - lows).astype(np.float32)))
        self._add("Where", self._scalar(0.5), shares, read=is_missing)
        shares = self._add("Clip", self._scalar(-SHARE_MAX), self._scalar(SHARE_MAX))
        inside = self._add("Clip", self._scalar(0), self._scalar(1))
        if found.dtype == "uint8":
            self._add("Mul", self._scalar(255))
            self._add("Round")
        else:
            beyond = self._add("Sub", inside, read=shares)
            self._add("Abs")
            self._add("Div", self._scalar(REACH))
            self._add("Div", self._add("Add", self._scalar(1)), read=beyond)
            self._add("Add", inside)
        if lacking := height * width - len(found.columns):
            self._add("Pad", self._constant(np.array([0, 0, 0, lacking], np.int64)))
        self._add("Reshape", self._constant(np.array([0, height, width, 1], np.int64)))

    def _normalise(self, found: PortableModel) -> None:
        """(pixel / 255 - mean) / std or (feature - mean) / std, as one product and one sum, as in the kernels."""
        from onnx import TensorProto

        mean, std = np.array(found.mean), np.array(found.std)
        white = 255 if found.dtype == "uint8" else 1
        self._add("Cast", to=TensorProto.FLOAT)
        self._add("Mul", self._constant((1 / (white * std)).astype(np.float32)))
        self._add("Add", self._constant((-mean / std).astype(np.float32)))
        self._add("Transpose", perm=[0, 3, 1, 2])

    def _dense(self, layer: Layer, own: dict[str, np.ndarray]) -> None:
        if not _is_vector(layer.input):
            self._add("Transpose", perm=[0, 2, 3, 1])
        self._add("Flatten", axis=1)
        self._add("Gemm", self._constant(own["weight"]), self._constant(own["bias"]), transB=1)
        self._reshape(layer.output)

    def _conv(self, layer: Layer, own: dict[str, np.ndarray]) -> None:
        """Weights change from (filters, rows, columns, channels) to (filters, channels, rows, columns)."""
        constants = [self._constant(own["weight"].transpose(0, 3, 1, 2))]
        if "bias" in own:
            constants.append(self._constant(own["bias"]))
        sides: dict[str, Any] = {"kernel_shape": [layer.kernel] * 2, "strides": [layer.stride] * 2}
        self._add("Conv", *constants, **sides, pads=[layer.padding] * 4)

    def _groupnorm(self, layer: Layer, own: dict[str, np.ndarray]) -> None:
        """Normalise each part of the channels as one instance: ONNX's GroupNormalization is new, and was redefined."""
        parts = np.ones(layer.parts, np.float32), np.zeros(layer.parts, np.float32)
        self._add("Reshape", self._constant(np.array([0, layer.parts, -1], np.int64)))
        self._add("InstanceNormalization", *map(self._constant, parts), epsilon=EPSILON)
        self._reshape(layer.output)
        self._add("Mul", self._constant(own["weight"].reshape(-1, 1, 1)))
        self._add("Add", self._constant(own["bias"].reshape(-1, 1, 1)))

    def _shortcut(self, layer: Layer) -> str:
        """The marked tensor, reduced to every `stride`-th row and column, and padded with channels of zeros."""
        other, newest = self._marked[layer.name], self._newest
        if layer.stride > 1:
            ends = np.iinfo(np.int64).max
            numbers = ([0, 0], [ends, ends], [2, 3], [layer.stride, layer.stride])
            other = self._add("Slice", *(self._constant(np.array(n, np.int64)) for n in numbers), read=other)
        if lacking := layer.output[2] - layer.other[2]:
            pads = [0, layer.padding, 0, 0, 0, lacking - layer.padding, 0, 0]
            other = self._add("Pad", self._constant(np.array(pads, np.int64)), read=other)
        self._newest = newest
        return other

    def _reshape(self, shape: Shape) -> None:
        height, width, channels = shape
        self._add("Reshape", self._constant(np.array([0, channels, height, width], np.int64)))

    # -- Nodes -----------------------------------------------------------------------------------------------

    def _add(self, kind: str, *others: str, read: str = "", output: str = "", **attributes: Any) -> str:
        """Add a node that reads `read`, by default the newest tensor. Returns its output, now the newest tensor."""
        from onnx import helper

        output = output or f"{len(self.nodes)}.{kind.lower()}"
        self.nodes.append(helper.make_node(kind, [read or self._newest, *others], [output], output, **attributes))
        self._newest = output
        return output

    def _constant(self, value: np.ndarray) -> str:
        from onnx import numpy_helper

        name = f"constant_{len(self.constants)}"
        self.constants.append(numpy_helper.from_array(np.asarray(value, order="C"), name))
        return name

    def _scalar(self, number: float) -> str:
        """A float32 without dimensions, as the bounds of Clip must be."""
        return self._constant(np.array(number, np.float32))


def _is_vector(shape: Shape) -> bool:
    return shape[:2] == (1, 1)
