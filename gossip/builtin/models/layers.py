"""Parses a model from layer descriptions such as "conv 6 5x5", "relu", "maxpool 2", "dense classes".

This module infers each layer's shapes and parameter count, and explains what to change if layers do not fit together.
It allocates no arrays; `gossip.builtin.models.model` does that.

    dense N | dense classes    fully connected layer; an image input is flattened first
    conv N KxK [same] [stride S] [nobias]
                               N filters of K by K pixels; `same` keeps height and width (divided by the stride)
    maxpool K | avgpool K      the largest, or the mean, of every K by K pixels
    avgpool all                the mean of the whole image, channel by channel
    batchnorm | groupnorm P    normalisation over the batch, or per sample in P groups of channels
    relu                       negative values become 0
    mark NAME                  save the current activation under a name, for a later `add`
    add NAME                   add the saved activation (a residual connection). It is subsampled if it is larger, and
                               padded with zeros if it has fewer channels
"""

import difflib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from gossip.builtin.models.presets import PRESETS
from gossip.errors import SpecError

Shape = tuple[int, int, int]  # height, width, channels
Kind = Literal["dense", "conv", "maxpool", "avgpool", "batchnorm", "groupnorm", "relu", "mark", "add"]

PARAMETERS_MAX = 2**31
# Maximum number of activations per sample, over all layers. The kernels hold the activations of at least 32 samples (2
# GiB at this limit) and their gradients, and execution_plan.py refuses more than 8 GiB. So an architecture received
# from untrusted peers cannot exhaust a joining node's memory.
ACTIVATIONS_MAX = 2**24

NAME = "[a-z][a-z0-9_]{0,31}"
# For each kind of layer: the pattern of its description, and examples for error messages.
GRAMMAR: dict[str, tuple[re.Pattern[str], str]] = {
    "dense": (re.compile(r"dense (?:classes|([1-9][0-9]{0,8}))"), '"dense 128" or "dense classes"'),
    "conv": (
        re.compile(r"conv ([1-9][0-9]{0,8}) ([1-9][0-9]{0,3})x\2( same)?(?: stride ([1-9][0-9]?))?( nobias)?"),
        '"conv 6 5x5", "conv 6 5x5 same" or "conv 16 3x3 same stride 2 nobias", with a square kernel',
    ),
    "maxpool": (re.compile(r"maxpool ([1-9][0-9]{0,3})"), '"maxpool 2"'),
    "avgpool": (re.compile(r"avgpool (?:all|([1-9][0-9]{0,3}))"), '"avgpool 2" or "avgpool all"'),
    "batchnorm": (re.compile(r"batchnorm"), '"batchnorm" alone'),
    "groupnorm": (re.compile(r"groupnorm ([1-9][0-9]{0,3})"), '"groupnorm 8"'),
    "relu": (re.compile(r"relu"), '"relu" alone'),
    "mark": (re.compile(rf"mark ({NAME})"), '"mark a", with a name in lowercase letters'),
    "add": (re.compile(rf"add ({NAME})"), '"add a", a name that was marked'),
}


@dataclass(frozen=True, slots=True)
class Layer:
    """One layer with all shapes resolved.

    `text` is canonical: two layers are equal if they have the same text and input shape.
    """

    text: str
    kind: Kind
    input: Shape
    output: Shape
    kernel: int = 1  # conv and pools: side of the square window
    padding: int = 0  # conv: zero pixels around the image; add: channel offset of the shortcut
    stride: int = 1  # conv: the stride; add: subsampling factor of the shortcut
    has_bias: bool = True
    parts: int = 0  # groupnorm: number of channel groups
    name: str = ""  # mark and add: name of the shortcut
    other: Shape = (0, 0, 0)  # add: shape of the shortcut

    @property
    def is_norm(self) -> bool:
        return self.kind in ("batchnorm", "groupnorm")

    @property
    def weights(self) -> int:
        """Number of weights; 0 for a layer that learns nothing."""
        if self.kind == "dense":
            return size(self.input) * size(self.output)
        if self.kind == "conv":
            return self.output[2] * self.kernel**2 * self.input[2]
        return self.output[2] if self.is_norm else 0

    @property
    def biases(self) -> int:
        return self.output[2] if self.weights and self.has_bias else 0

    @property
    def products(self) -> int:
        """The multiplications in one sample's forward pass. Only dense layers and convolutions are counted."""
        height, width, _ = self.output
        return height * width * self.weights if self.kind in ("dense", "conv") else 0

    @property
    def statistics(self) -> int:
        """Number of running statistics, which are measured and not learnt: mean and variance of every channel."""
        return 2 * self.output[2] if self.kind == "batchnorm" else 0

    @property
    def parameters(self) -> int:
        return self.weights + self.biases + self.statistics


def size(shape: Shape) -> int:
    """Return the number of values in a tensor of this shape."""
    height, width, channels = shape
    return height * width * channels


def preset_layers(name: str) -> tuple[str, ...]:
    """Return the layer descriptions of a preset. Raises SpecError if the name is unknown."""
    try:
        return PRESETS[name]
    except KeyError:
        raise SpecError(f"no preset {name!r}; {_suggest_name(name, PRESETS)}") from None


def resolve_layers(texts: tuple[str, ...] | list[str], input_shape: Shape, classes: int) -> tuple[Layer, ...]:
    """Parse layer descriptions and infer their shapes.

    Args:
        texts: One description for each layer. The last must be a dense layer with `classes` outputs.
        input_shape: The height, width and channels of a sample.
        classes: The number of classes.

    Raises:
        SpecError: If a layer is invalid. The message names the layer, its input shape and a fix.
    """
    if not texts:
        raise SpecError(f'no layers; the shortest model is ["dense {classes}"]')
    layers: list[Layer] = []
    parameters = 0
    values = size(input_shape)
    shape = input_shape
    marks: dict[str, Shape] = {}
    for number, text in enumerate(texts, start=1):
        try:
            _refuse_image_layer_after_dense(text, layers)
            layer = _parse(text, shape, classes, marks)
            parameters, values = parameters + layer.parameters, values + size(layer.output)
            if parameters > PARAMETERS_MAX:
                raise SpecError(f"brings the model to {parameters} parameters, more than 2^31; use fewer outputs")
            if values > ACTIVATIONS_MAX:
                raise SpecError(
                    f"gives {_format_shape(layer.output)} and brings the activations of a sample to {values} values, "
                    "more than 2^24"
                )
        except SpecError as error:
            raise SpecError(f'layer {number} "{text}": {error}') from None
        layers.append(layer)
        shape = layer.output
        if layer.kind == "mark":
            marks[layer.name] = shape
    if layers[-1].kind != "dense" or shape[2] != classes:
        raise SpecError(
            f'layer {len(layers)} "{texts[-1]}" is the last and gives {_format_shape(shape)}; '
            f'expected "dense {classes}" at the end, one output per class'
        )
    return tuple(layers)


def _parse(text: str, shape: Shape, classes: int, marks: Mapping[str, Shape]) -> Layer:
    """Parse one layer whose input has `shape`. The caller adds the layer's number to any error."""
    words = text.split()
    kind = words[0] if words else ""
    if kind not in GRAMMAR:
        raise SpecError(f"unknown layer; {_suggest_name(kind, GRAMMAR)}")
    pattern, example = GRAMMAR[kind]
    match = pattern.fullmatch(" ".join(words))
    if match is None:
        raise SpecError(f"cannot be read; expected {example}")
    # The numbered groups of `match` are those of the kind's pattern in GRAMMAR.
    if kind == "dense":
        outputs = int(match[1] or classes)
        return Layer(f"dense {outputs}", "dense", shape, (1, 1, outputs))
    match kind:
        case "conv":
            return _conv(
                match[0],
                filters=int(match[1]),
                kernel=int(match[2]),
                same=bool(match[3]),
                stride=int(match[4] or 1),
                has_bias=not match[5],
                shape=shape,
            )
        case "maxpool":
            return _pool(match[0], "maxpool", int(match[1]), shape)
        case "avgpool":
            return _pool(match[0], "avgpool", int(match[1]), shape) if match[1] else _global_pool(match[0], shape)
        case "batchnorm":
            return Layer("batchnorm", "batchnorm", shape, shape)
        case "groupnorm":
            return _groupnorm(match[0], int(match[1]), shape)
        case "mark":
            return Layer(match[0], "mark", shape, shape, name=match[1])
        case "add":
            return _add(match[0], match[1], shape, marks)
    return Layer("relu", "relu", shape, shape)


def _conv(text: str, filters: int, kernel: int, same: bool, stride: int, has_bias: bool, shape: Shape) -> Layer:
    height, width, _ = shape
    kernel_max = min(height, width)
    if kernel > kernel_max:
        raise SpecError(f"its kernel exceeds its input {_format_shape(shape)}; use at most {kernel_max}x{kernel_max}")
    if same and kernel % 2 == 0:
        raise SpecError(f'"same" needs an odd kernel; use {kernel - 1}x{kernel - 1} or {kernel + 1}x{kernel + 1}')
    padding = kernel // 2 if same else 0
    effective_kernel = kernel - 2 * padding
    output = ((height - effective_kernel) // stride + 1, (width - effective_kernel) // stride + 1, filters)
    return Layer(text, "conv", shape, output, kernel, padding, stride, has_bias)


def _groupnorm(text: str, parts: int, shape: Shape) -> Layer:
    channels = shape[2]
    if channels % parts:
        divisors = [count for count in range(1, channels + 1) if channels % count == 0]
        raise SpecError(f"does not divide {channels} channels; divisors: {', '.join(map(str, divisors))}")
    return Layer(text, "groupnorm", shape, shape, parts=parts)


def _add(text: str, name: str, shape: Shape, marks: Mapping[str, Shape]) -> Layer:
    if name not in marks:
        hint = f"marked before it: {', '.join(marks)}" if marks else f'put "mark {name}" before it'
        raise SpecError(f"no earlier layer has marked this name; {hint}")
    height, width, channels = shape
    shortcut_shape = marks[name]
    stride = -(-shortcut_shape[0] // height)
    fits = (-(-shortcut_shape[0] // stride), -(-shortcut_shape[1] // stride)) == (height, width)
    if not fits or shortcut_shape[2] > channels or (channels - shortcut_shape[2]) % 2:
        raise SpecError(
            f"cannot add {_format_shape(shortcut_shape)} to {_format_shape(shape)}; "
            "the marked output may be 1, 2, 3 ... times "
            "as high and wide, with the same number of channels or an even number fewer"
        )
    return Layer(
        text,
        "add",
        shape,
        shape,
        padding=(channels - shortcut_shape[2]) // 2,
        stride=stride,
        name=name,
        other=shortcut_shape,
    )


def _pool(text: str, kind: Kind, kernel: int, shape: Shape) -> Layer:
    height, width, channels = shape
    if height % kernel or width % kernel:
        divisors = [k for k in range(1, min(height, width) + 1) if height % k == width % k == 0]
        raise SpecError(f"does not divide its input {_format_shape(shape)}; divisors: {', '.join(map(str, divisors))}")
    return Layer(text, kind, shape, (height // kernel, width // kernel, channels), kernel)


def _global_pool(text: str, shape: Shape) -> Layer:
    height, width, channels = shape
    if height != width:
        raise SpecError(f'needs a square image, but gets {_format_shape(shape)}; use "avgpool K" and "dense N"')
    return Layer(text, "avgpool", shape, (1, 1, channels), height)


def _refuse_image_layer_after_dense(text: str, previous_layers: list[Layer]) -> None:
    if not text.lstrip().startswith(("conv", "maxpool", "avgpool")):
        return
    for number, layer in enumerate(previous_layers, start=1):
        if layer.kind == "dense":
            raise SpecError(
                f'needs an image, but layer {number} "{layer.text}" has flattened it '
                f"to {_format_shape(layer.output)}; move it before layer {number}"
            )


def _format_shape(shape: Shape) -> str:
    return "x".join(map(str, shape))


def _suggest_name(name: str, valid_names: Iterable[str]) -> str:
    matches = difflib.get_close_matches(name, valid_names, n=1, cutoff=0.5)
    return f"did you mean {matches[0]}?" if matches else f"known: {', '.join(valid_names)}"
