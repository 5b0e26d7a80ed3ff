"""The weights of MobileNetV3-Large (Howard et al. 2019), with batch normalisation folded into the convolutions.

A convolution of size k pads its input with k // 2 zeros on every side.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np

from gossip.builtin.backbones.kernels.layers import Layer, Tensors

EPSILON = 1e-5  # epsilon of batch normalisation
# For each stage: (number of blocks, stride of its first block, whether the activation is hard-swish). All other sizes
# are read from the shapes of the weight tensors.
STAGES = ((1, 1, False), (2, 2, False), (3, 2, False), (4, 2, True), (2, 1, True), (3, 2, True))


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """An inverted residual block: project(gate(activation(depthwise(activation(expand(x)))))), plus x if `residual`.

    gate(y) is y * hard_sigmoid(excite(relu(squeeze(mean of y over the image)))), with hard_sigmoid(z) =
    clip(z / 6 + 0.5, 0, 1). All layers are convolutions, and all but `depthwise` of size 1.
    """

    expand: Layer | None  # None: no such layer, and no activation after it
    depthwise: Layer  # float32[channels, 1, k, k]
    stride: int  # the stride of `depthwise`
    gate: tuple[Layer, Layer] | None  # squeeze and excite
    project: Layer
    hard_swish: bool  # the activation is z * hard_sigmoid(z), else ReLU
    residual: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Weights:
    """The weights of the whole network.

    The features are head(global_average_pool(last(blocks(stem(image))))). Each of `stem`, `last` and `head` is followed
    by a hard-swish activation.
    """

    stem: Layer  # float32[16, 3, 3, 3], with the stride 2
    blocks: tuple[Block, ...]
    last: Layer  # float32[960, 160, 1, 1]
    head: Layer  # float32[1280, 960, 1, 1]


def prepare(tensors: Tensors) -> Weights:
    """Build the weights from the tensors of timm's mobilenetv3_large_100."""
    return Weights(
        stem=_fold_batch_norm(tensors, "conv_stem", "bn1"),
        blocks=tuple(
            _block(tensors, f"blocks.{stage}.{number}", 1 if number else stride, hard_swish)
            for stage, (blocks, stride, hard_swish) in enumerate(STAGES)
            for number in range(blocks)
        ),
        last=_fold_batch_norm(tensors, "blocks.6.0.conv", "blocks.6.0.bn1"),
        head=Layer.named(tensors, "conv_head"),
    )


def _block(tensors: Tensors, prefix: str, stride: int, hard_swish: bool) -> Block:
    has_expansion = f"{prefix}.conv_pwl.weight" in tensors
    names = ("conv_pw", "conv_dw", "conv_pwl") if has_expansion else ("conv_dw", "conv_pw")
    layers = [
        _fold_batch_norm(tensors, f"{prefix}.{name}", f"{prefix}.bn{number}") for number, name in enumerate(names, 1)
    ]
    gate = None
    if f"{prefix}.se.conv_reduce.weight" in tensors:
        gate = Layer.named(tensors, f"{prefix}.se.conv_reduce"), Layer.named(tensors, f"{prefix}.se.conv_expand")
    inputs = layers[0].weight.shape[1 if has_expansion else 0]
    return Block(
        expand=layers[0] if has_expansion else None,
        depthwise=layers[-2],
        stride=stride,
        gate=gate,
        project=layers[-1],
        hard_swish=hard_swish,
        residual=stride == 1 and inputs == len(layers[-1].bias),
    )


def _fold_batch_norm(tensors: Tensors, convolution: str, norm: str) -> Layer:
    factors: Any = tensors[f"{norm}.weight"] / np.sqrt(tensors[f"{norm}.running_var"] + np.float32(EPSILON))
    centred = Layer(tensors[f"{convolution}.weight"], -tensors[f"{norm}.running_mean"]).scaled(factors)
    return Layer(centred.weight, centred.bias + tensors[f"{norm}.bias"])
