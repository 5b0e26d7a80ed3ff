"""Compares both backbones' forward passes with PyTorch, using the real weights."""

import importlib.util
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
from PIL import Image
from real_weights import real_weights as real_weights

from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import Backbone
from gossip.builtin.backbones.extractor import Extractor
from gossip.builtin.backbones.kernels.layers import check_pixels

# Table 1 of Howard et al. 2019. Each entry has timm's block name, the stride, and flags for hard-swish,
# squeeze-and-excitation and a residual connection.
MOBILENET_BLOCKS = """
    0.0 1 0 0 1    1.0 2 0 0 0    1.1 1 0 0 1    2.0 2 0 1 0    2.1 1 0 1 1
    2.2 1 0 1 1    3.0 2 1 0 0    3.1 1 1 0 1    3.2 1 1 0 1    3.3 1 1 0 1
    4.0 1 1 1 0    4.1 1 1 1 1    5.0 2 1 1 0    5.1 1 1 1 1    5.2 1 1 1 1
"""


def dinov2(tensors: dict[str, Any], images: Any) -> Any:
    transformers = pytest.importorskip("transformers")
    config = transformers.Dinov2Config(hidden_size=384, num_attention_heads=6, image_size=518)
    return (
        transformers.Dinov2Model.from_pretrained(None, config=config, state_dict=tensors).eval()(images).pooler_output
    )


def mobilenet(tensors: dict[str, Any], images: Any) -> Any:
    """Compute reference features with timm if it is installed, or else from the paper, without folding BatchNorm."""
    from torch.nn import functional

    if importlib.util.find_spec("timm"):
        model = importlib.import_module("timm").create_model("mobilenetv3_large_100").eval()
        model.load_state_dict(tensors)
        return model.forward_head(model.forward_features(images), pre_logits=True)

    def layer(x: Any, name: str, norm: str = "", stride: int = 1) -> Any:
        weight = tensors[f"{name}.weight"]
        bias = tensors.get(f"{name}.bias")
        x = functional.conv2d(x, weight, bias, stride, weight.shape[2] // 2, groups=x.shape[1] // weight.shape[1])
        parts = ("running_mean", "running_var", "weight", "bias")
        return functional.batch_norm(x, *(tensors[f"{norm}.{part}"] for part in parts)) if norm else x

    x = functional.hardswish(layer(images, "conv_stem", "bn1", 2))
    for name, *numbers in np.reshape(MOBILENET_BLOCKS.split(), (-1, 5)):
        stride, uses_hard_swish, is_gated, is_residual = map(int, numbers)
        block = f"blocks.{name}."
        activation = functional.hardswish if uses_hard_swish else functional.relu
        if name == "0.0":
            y = layer(activation(layer(x, block + "conv_dw", block + "bn1")), block + "conv_pw", block + "bn2")
        else:
            y = activation(layer(x, block + "conv_pw", block + "bn1"))
            y = activation(layer(y, block + "conv_dw", block + "bn2", stride))
            if is_gated:
                squeezed = layer(y.mean((2, 3), keepdim=True), block + "se.conv_reduce").relu()
                y = y * functional.hardsigmoid(layer(squeezed, block + "se.conv_expand"))
            y = layer(y, block + "conv_pwl", block + "bn3")
        x = x + y if is_residual else y
    x = functional.hardswish(layer(x, "blocks.6.0.conv", "blocks.6.0.bn1")).mean((2, 3), keepdim=True)
    return functional.hardswish(layer(x, "conv_head")).flatten(1)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "reference"), [("dinov2-small", dinov2), ("mobilenetv3-large", mobilenet)])
def test_features_match_pytorch_reference(
    name: str, reference: Callable, real_weights: Callable[[str], Backbone]
) -> None:
    """The relative tolerance of 0.1 % implies a cosine similarity above 0.999999.

    It has to be this strict: a network with a wrong epsilon or interpolation could still reach a similarity of 0.999.
    """
    torch = pytest.importorskip("torch")
    backbone = real_weights(name)
    rng = np.random.default_rng(0)
    blurred = Image.fromarray(rng.integers(0, 256, (9, 9, 3), np.uint8)).resize((224, 224))
    pictures = np.stack([blurred, rng.integers(0, 256, backbone.shape, np.uint8), np.zeros(backbone.shape, np.uint8)])
    images = (pictures / 255 - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225]
    tensors = {key: torch.tensor(value) for key, value in weights.tensors(backbone).items()}
    with torch.no_grad():
        expected = reference(tensors, torch.tensor(images, dtype=torch.float32).permute(0, 3, 1, 2)).numpy()

    network = Extractor(backbone).load()
    actual = np.stack([network.features(picture) for picture in pictures])
    assert (actual.dtype, actual.shape) == (np.float32, (3, backbone.features))
    assert np.all(np.linalg.norm(actual - expected, axis=1) < 1e-3 * np.linalg.norm(expected, axis=1))
    with ThreadPoolExecutor(3) as pool:
        assert np.array_equal(list(pool.map(network.features, pictures)), actual)


@pytest.mark.parametrize("pixels", [np.zeros((224, 224, 1), np.uint8), np.zeros((224, 224, 3), np.float32)])
def test_check_pixels_refuses_wrong_shape_or_dtype(pixels: np.ndarray) -> None:
    with pytest.raises(ValueError, match=r"pixels are \w+\[224, 224, \d\]; expected uint8\[224, 224, 3\]"):
        check_pixels(pixels, 224)
