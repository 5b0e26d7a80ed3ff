"""Exports a trained model as an ONNX file, for programs that run it without gossip.

Input "images": uint8[n, height, width, channels], pixels as in an image file; the normalisation is part of the graph.
Output "logits": float32[n, classes]; their softmax gives the probabilities. The names of the classes are metadata.
If the model was trained with class weights, gossip's answer is the class with the largest logit minus its entry in the
metadata "offsets".

The input of a tabular model is "rows": float32[n, columns], the raw values with NaN for a missing value; the graph
scales them. Metadata: "columns", a list of (name, low, high) with each column's usual range, and "label", the name of
the label column.
A model with any other float input takes "features": float32[n, height, width, channels].

If a model has a backbone (a frozen, pretrained feature extractor), the graph includes the backbone and takes "images".
Metadata: "backbone", "backbone_sha256", its "backbone_licence", and "preprocessing", which says how to crop and resize
a photo.

Intermediate tensors are float32[n, channels, height, width], as ONNX requires; a vector has a height and width of 1.
gossip's dense layers expect inputs flattened in (row, column, channel) order, so the graph transposes an image before
it flattens it. Only the export needs the onnx package.
"""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from gossip.builtin.backbones.catalog import find_backbone
from gossip.builtin.backbones.onnx_graph import OPSET, Graph, add_backbone
from gossip.builtin.models.layers import Layer, Shape
from gossip.builtin.models.portable import PortableModel
from gossip.errors import SpecError
from gossip.util.atomic_files import write_atomically
from gossip.util.table_scale import OUTLIER_MARGIN, SCALED_VALUE_MAX

if TYPE_CHECKING:
    from onnx import ModelProto

EPSILON = 1e-5  # added to the variance in normalisation layers; must match kernels/norm.py


def to_onnx(portable: PortableModel, name: str = "gossip") -> ModelProto:
    """Convert a model to a validated ONNX graph.

    Args:
        portable: The model, as loaded from its file.
        name: The name of the graph.

    Raises:
        MissingExtraError: If onnx is not installed.
        SpecError: If the model's backbone is unknown or cannot be exported.
        WeightsError: If the backbone's weights are unavailable.
    """
    model = _ModelGraph(portable).finish(name, "logits", len(portable.classes))
    layers = [layer.text for layer in portable.layers]
    metadata = {"classes": json.dumps(portable.classes), "layers": json.dumps(layers)}
    if portable.columns:
        metadata |= {"columns": json.dumps(portable.columns), "label": portable.label}
    if portable.formats:
        metadata["formats"] = msgspec.json.encode(portable.formats).decode()
    if portable.calibration.offsets:
        metadata["offsets"] = json.dumps(portable.calibration.offsets)
    if portable.privacy:
        metadata["privacy"] = msgspec.json.encode(portable.privacy).decode()
    if portable.backbone:
        metadata |= {
            "backbone": portable.backbone,
            "backbone_sha256": portable.backbone_sha256,
            "backbone_licence": find_backbone(portable.backbone).licence,
            "preprocessing": preprocessing_of(portable),
        }
        model.doc_string = (
            f"A classifier of photos, on the backbone {portable.backbone}. Input: {metadata['preprocessing']}."
        )
    for key, value in metadata.items():
        model.metadata_props.add(key=key, value=value)
    return model


def graph_input_signature(portable: PortableModel) -> tuple[str, str, tuple[int, ...]]:
    """Return the graph input's name, dtype and shape per sample. Raises SpecError for an unknown backbone."""
    if portable.backbone:
        return "images", "uint8", find_backbone(portable.backbone, portable.backbone_sha256).shape
    if portable.columns:
        return "rows", "float32", (len(portable.columns),)
    return "features" if portable.dtype == "float32" else "images", portable.dtype, portable.shape


def preprocessing_of(portable: PortableModel) -> str:
    """Describe the preprocessing that callers must apply, as in `Extractor.pixels`; "" without a backbone."""
    if not portable.backbone:
        return ""
    side = find_backbone(portable.backbone).side
    return f"turn the photo upright, crop its central square, resize that to {side}x{side} (bicubic); RGB from 0 to 255"


def save_onnx(portable: PortableModel, out: Path) -> dict[str, Any]:
    """Write the file, and return a description of it for --json.

    Raises SpecError if the file cannot be written, in addition to the errors of `to_onnx`.
    """
    model = to_onnx(portable, out.stem)
    data = model.SerializeToString()
    try:
        write_atomically(out, data)
    except OSError as error:
        raise SpecError(f"{out}: cannot be written ({error.strerror}); choose another path") from error
    return {
        "onnx": str(out),
        "bytes": len(data),
        "opset": OPSET,
        "input": ["n", *graph_input_signature(portable)[2]],
        "classes": list(portable.classes),
        "parameters": portable.x.size,
        "backbone": portable.backbone,
        "preprocessing": preprocessing_of(portable),
    }


class _ModelGraph(Graph):
    """Builds a model's ONNX nodes, from its input to its last layer.

    Each call of `add` appends a node. Its first input is the previous node's output, unless `read` names another
    tensor.
    """

    def __init__(self, portable: PortableModel) -> None:
        super().__init__(*graph_input_signature(portable))
        self._shortcuts_by_name: dict[str, str] = {}
        self._parameters = portable.calibrated_parameters
        if portable.backbone:
            self._backbone(portable)
        if portable.columns:
            self._add_column_scaling(portable)
        self.normalise(portable.mean, portable.std, 255 if portable.dtype == "uint8" else 1)
        for number, layer in enumerate(portable.layers):
            self._add_layer(number, layer)

    def _add_layer(self, number: int, layer: Layer) -> None:
        params = {
            name.rpartition(".")[2]: parameter
            for name, parameter in self._parameters.items()
            if name.startswith(f"{number}.")
        }
        attributes: dict[str, Any] = {"kernel_shape": [layer.kernel] * 2, "strides": [layer.kernel] * 2}
        match layer.kind:
            case "dense":
                self._dense(layer, params)
            case "conv":
                self._conv(layer, params)
            case "maxpool":
                self.add("MaxPool", **attributes)
            case "avgpool":
                self.add("AveragePool", **attributes)
            case "batchnorm":
                params["variance"] = np.maximum(params["variance"], 0)  # quantization may have made it negative
                input_names = [self.constant(params[key]) for key in ("weight", "bias", "mean", "variance")]
                self.add("BatchNormalization", *input_names, epsilon=EPSILON)
            case "groupnorm":
                self._groupnorm(layer, params)
            case "relu":
                self.add("Relu")
            case "mark":
                self._shortcuts_by_name[layer.name] = self.last_output
            case "add":
                self.add("Add", self._shortcut(layer))

    # -- Layers ----------------------------------------------------------------------------------------------

    def _backbone(self, portable: PortableModel) -> None:
        backbone = find_backbone(portable.backbone, portable.backbone_sha256)
        if portable.shape != (1, backbone.features, 1):
            raise SpecError(
                f"the model's layers read {portable.shape}, but its backbone {backbone.name} gives {backbone.features} "
                "features; expected a model that gossip has trained"
            )
        add_backbone(self, backbone)
        self.add("Reshape", self.integers(0, *portable.shape))

    def _add_column_scaling(self, portable: PortableModel) -> None:
        """Add nodes that scale and reshape a table's rows as gossip.data.sources.scaling does."""
        height, width, _ = portable.shape
        lows, highs = np.array([column[1:] for column in portable.columns]).T
        rows = self.last_output
        is_missing = self.add("IsNaN")
        self.add("Sub", self.constant(lows.astype(np.float32)), read=rows)
        scaled = self.add("Div", self.constant((highs - lows).astype(np.float32)))
        self.add("Where", self.scalar(0.5), scaled, read=is_missing)
        scaled = self.add("Clip", self.scalar(-SCALED_VALUE_MAX), self.scalar(SCALED_VALUE_MAX))
        clipped = self.add("Clip", self.scalar(0), self.scalar(1))
        if portable.dtype == "uint8":
            self.add("Mul", self.scalar(255))
            self.add("Round")
        else:
            # Compress values outside 0 to 1 smoothly: clipped + excess / (1 + |excess| / OUTLIER_MARGIN).
            excess = self.add("Sub", clipped, read=scaled)
            self.add("Abs")
            self.add("Div", self.scalar(OUTLIER_MARGIN))
            self.add("Div", self.add("Add", self.scalar(1)), read=excess)
            self.add("Add", clipped)
        if padding := height * width - len(portable.columns):
            self.add("Pad", self.integers(0, 0, 0, padding))
        self.add("Reshape", self.integers(0, height, width, 1))

    def _dense(self, layer: Layer, params: dict[str, np.ndarray]) -> None:
        if not _is_vector(layer.input):
            self.add("Transpose", perm=[0, 2, 3, 1])
        self.add("Flatten", axis=1)
        self.add("Gemm", self.constant(params["weight"]), self.constant(params["bias"]), transB=1)
        self._reshape(layer.output)

    def _conv(self, layer: Layer, params: dict[str, np.ndarray]) -> None:
        """Add a convolution, with its weights transposed to ONNX's order: (filters, channels, rows, columns)."""
        constants = [self.constant(params["weight"].transpose(0, 3, 1, 2))]
        if "bias" in params:
            constants.append(self.constant(params["bias"]))
        attributes: dict[str, Any] = {"kernel_shape": [layer.kernel] * 2, "strides": [layer.stride] * 2}
        self.add("Conv", *constants, **attributes, pads=[layer.padding] * 4)

    def _groupnorm(self, layer: Layer, params: dict[str, np.ndarray]) -> None:
        """Add a group normalisation, expressed as an InstanceNormalization over each group of channels.

        ONNX's GroupNormalization is avoided because it is recent, and its definition has changed between opsets.
        """
        unit_scale_and_zero_bias = np.ones(layer.parts, np.float32), np.zeros(layer.parts, np.float32)
        self.add("Reshape", self.integers(0, layer.parts, -1))
        self.add("InstanceNormalization", *map(self.constant, unit_scale_and_zero_bias), epsilon=EPSILON)
        self._reshape(layer.output)
        self.add("Mul", self.constant(params["weight"].reshape(-1, 1, 1)))
        self.add("Add", self.constant(params["bias"].reshape(-1, 1, 1)))

    def _shortcut(self, layer: Layer) -> str:
        """Return a residual connection's shortcut tensor, subsampled by `stride` and padded with zero channels."""
        shortcut = self._shortcuts_by_name[layer.name]
        main_branch_output = self.last_output
        if layer.stride > 1:
            axis_end = np.iinfo(np.int64).max
            # The inputs of Slice: starts, ends, axes and steps.
            slice_inputs = ([0, 0], [axis_end, axis_end], [2, 3], [layer.stride, layer.stride])
            shortcut = self.add("Slice", *(self.integers(*n) for n in slice_inputs), read=shortcut)
        if padding := layer.output[2] - layer.other[2]:  # the number of channels that the shortcut lacks
            # The padding before each of the four axes, then after each. Only the channel axis is padded.
            pads = [0, layer.padding, 0, 0, 0, padding - layer.padding, 0, 0]
            shortcut = self.add("Pad", self.integers(*pads), read=shortcut)
        self.last_output = main_branch_output
        return shortcut

    def _reshape(self, shape: Shape) -> None:
        height, width, channels = shape
        self.add("Reshape", self.integers(0, channels, height, width))


def _is_vector(shape: Shape) -> bool:
    return shape[:2] == (1, 1)
