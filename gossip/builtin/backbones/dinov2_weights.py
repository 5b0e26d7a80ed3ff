"""The weights of DINOv2-small (Oquab et al. 2023), prepared for images of 224 pixels."""

from dataclasses import dataclass

import numpy as np

from gossip.builtin.backbones.kernels.layers import Floats, Layer, Tensors

PATCH = 14  # pixels on a side
GRID = 16  # patches on a side
HEADS = 6
EPSILON = 1e-6  # epsilon of all layer normalisations


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """x += output(attention(norm1(x))), then x += fc2(gelu(fc1(norm2(x)))).

    LayerScale is folded into `output` and `fc2`. The attention's 1 / sqrt(64) is not folded into anything.
    """

    norm1: Layer
    query: Layer
    key: Layer
    value: Layer
    output: Layer
    norm2: Layer
    fc1: Layer
    fc2: Layer


@dataclass(frozen=True, slots=True, kw_only=True)
class Weights:
    """The tokens are [class_token, *patches(image)] + positions. The features are norm(blocks(tokens)[0])."""

    patches: Layer  # a convolution, float32[384, 3, PATCH, PATCH], with the stride PATCH
    class_token: Floats  # [384]
    positions: Floats  # [1 + GRID * GRID, 384]; the patches row by row
    blocks: tuple[Block, ...]
    norm: Layer


def prepare(tensors: Tensors) -> Weights:
    """Build the weights from the tensors of transformers' Dinov2Model."""
    depth = sum(name.endswith(".norm1.weight") for name in tensors)
    return Weights(
        patches=Layer.named(tensors, "embeddings.patch_embeddings.projection"),
        class_token=tensors["embeddings.cls_token"].ravel(),
        positions=_interpolate_positions(tensors["embeddings.position_embeddings"][0]),
        blocks=tuple(_block(tensors, f"encoder.layer.{number}") for number in range(depth)),
        norm=Layer.named(tensors, "layernorm"),
    )


def _block(tensors: Tensors, prefix: str) -> Block:
    def layer(name: str) -> Layer:
        return Layer.named(tensors, f"{prefix}.{name}")

    return Block(
        norm1=layer("norm1"),
        query=layer("attention.attention.query"),
        key=layer("attention.attention.key"),
        value=layer("attention.attention.value"),
        output=layer("attention.output.dense").scaled(tensors[f"{prefix}.layer_scale1.lambda1"]),
        norm2=layer("norm2"),
        fc1=layer("mlp.fc1"),
        fc2=layer("mlp.fc2").scaled(tensors[f"{prefix}.layer_scale2.lambda1"]),
    )


def _interpolate_positions(positions: Floats) -> Floats:
    """Return the position embeddings of the class token and a square grid, resized to GRID by GRID."""
    side = round((len(positions) - 1) ** 0.5)
    resize = _bicubic_matrix(side, GRID)
    rows = np.tensordot(resize, positions[1:].reshape(side, side, -1), axes=1)
    return np.concatenate([positions[:1], (resize @ rows).reshape(GRID * GRID, -1)], dtype=np.float32)


def _bicubic_matrix(old: int, new: int) -> Floats:
    """Return the [new, old] matrix of PyTorch's bicubic resizing (Keys 1981, a = -0.75; no antialiasing)."""
    a = -0.75
    centres = (np.arange(new)[:, None] + 0.5) * old / new - 0.5
    taps = np.floor(centres).astype(int) + np.arange(-1, 3)
    d = np.abs(taps - centres)
    coefficients = np.where(d <= 1, ((a + 2) * d - (a + 3)) * d * d + 1, a * (((d - 5) * d + 8) * d - 4))
    matrix = np.zeros((new, old), np.float32)
    np.add.at(matrix, (np.arange(new)[:, None], taps.clip(0, old - 1)), coefficients)
    return matrix
