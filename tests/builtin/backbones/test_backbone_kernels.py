"""Compares the backbones' kernels with NumPy. The tests are slow only because the kernels must be compiled."""

import math
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from numpy.lib.stride_tricks import sliding_window_view
from numpy.testing import assert_allclose

from gossip.builtin.backbones.kernels import activations, depthwise, transformer
from gossip.builtin.backbones.kernels.arrays import Scratch, aligned_zeros, with_padded_channels
from gossip.builtin.backbones.kernels.dense import BAND, PANEL, Dense
from gossip.builtin.backbones.kernels.layers import Layer, normalised
from gossip.builtin.backbones.kernels.windows import FirstConvolution

FORMULAS = {
    activations.LINEAR: lambda x: x,
    activations.RELU: lambda x: x.clip(0),
    activations.HARD_SIGMOID: lambda x: (x + 3).clip(0, 6) / 6,
    activations.HARD_SWISH: lambda x: x * (x + 3).clip(0, 6) / 6,
    activations.GELU: np.vectorize(lambda x: x * (1 + math.erf(x / math.sqrt(2))) / 2),
}


def normal(seed: int, *shape: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def sliding_windows(image: np.ndarray, size: int, stride: int, padding: int) -> np.ndarray:
    """Return the zero-padded image's windows, as [windows, channels, size, size]."""
    image = np.pad(image, [(padding, padding), (padding, padding), (0, 0)])
    return sliding_window_view(image, (size, size), (0, 1))[::stride, ::stride].reshape(-1, image.shape[2], size, size)


@pytest.mark.slow
@pytest.mark.parametrize("activation", FORMULAS)
def test_activation_matches_formula_including_extreme_inputs(activation: int) -> None:
    x = np.r_[np.linspace(-10, 10, 2001), -1e30, -500, 500, 1e30].astype(np.float32)[:, None]
    identity = Dense(Layer(np.ones((1, 1), np.float32), np.zeros(1, np.float32)), activation)
    actual = identity(x, aligned_zeros(len(x), identity.outputs))[:, :1]
    assert_allclose(actual, FORMULAS[activation](x.astype(float)), rtol=1e-6, atol=3e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "inputs", "outputs"), [(1, 24, 72), (49, 40, 16), (BAND + 3, 7, 40)])
@pytest.mark.parametrize("residual", [False, True])
def test_a_dense_layer_of_any_size_writes_only_its_rows(rows: int, inputs: int, outputs: int, residual: bool) -> None:
    x = normal(0, rows, inputs)
    layer = Layer(normal(1, outputs, inputs), normal(2, outputs))
    before = with_padded_channels(normal(3, rows + 1, outputs))
    out = before.copy()
    Dense(layer)(with_padded_channels(x), out[:rows], residual=residual)
    expected = with_padded_channels(x @ layer.weight.T + layer.bias)
    if residual:
        expected += before[:rows]
    assert_allclose(out[:rows], expected, atol=2e-5)
    assert np.array_equal(out[rows], before[rows])


@pytest.mark.slow
@pytest.mark.parametrize(("size", "stride", "padding"), [(3, 2, 1), (14, 14, 0)])
def test_the_first_convolution_pads_after_it_normalises(size: int, stride: int, padding: int) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (28, 28, 3), np.uint8)
    layer = Layer(normal(1, 16, 3, size, size), normal(2, 16))
    expected = np.tensordot(
        sliding_windows(normalised(pixels), size, stride, padding), layer.weight.transpose(1, 2, 3, 0), 3
    )
    convolution = FirstConvolution(layer, activations.LINEAR, stride=stride, padding=padding)
    assert_allclose(convolution(pixels, aligned_zeros(*expected.shape)), expected + layer.bias, atol=2e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "stride"), depthwise.SHAPES)
@pytest.mark.parametrize("out_side", [7, 21])
def test_a_depthwise_convolution_pads_with_zeros(size: int, stride: int, out_side: int) -> None:
    side = out_side * stride
    shape = depthwise.SHAPES.index((size, stride))
    x = normal(0, side**2, 32)
    weight = normal(1, size, size, 32)
    bias = normal(2, 32)
    out = aligned_zeros(out_side**2, 32)
    depthwise.depthwise(x, side, weight, bias, shape, activations.RELU, out)
    expected = (
        np.einsum("pcij,ijc->pc", sliding_windows(x.reshape(side, side, 32), size, stride, size // 2), weight) + bias
    )
    assert_allclose(out, expected.clip(0), atol=1e-5)


@pytest.mark.slow
def test_channels_are_averaged_and_scaled() -> None:
    x = normal(0, 49, 48)
    mean = aligned_zeros(1, 48)
    expected = x * x.mean(0)
    depthwise.average(x, mean)
    depthwise.scale(x, mean)
    assert_allclose(x, expected, atol=1e-6)


@pytest.mark.slow
def test_layer_norm_handles_large_mean_and_constant_row() -> None:
    x = normal(0, 3, 48)
    weight = normal(1, 48)
    bias = normal(2, 48)
    out = aligned_zeros(3, 48)
    x[1] += 300
    x[2] = 1
    transformer.layer_norm(x, weight, bias, 1e-6, out)
    exact = x.astype(float)
    expected = (exact - exact.mean(1, keepdims=True)) / np.sqrt(exact.var(1, keepdims=True) + 1e-6)
    assert_allclose(out, expected * weight + bias, atol=2e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "gain"), [(1, 1), (37, 1), (37, 100)])
def test_attention_matches_softmax_including_large_scores(count: int, gain: int) -> None:
    queries = gain * normal(0, count, 32)
    keys = normal(1, 37, 32)
    values = normal(2, 37, 32)
    out = aligned_zeros(count, 32)
    scratch = np.full((37 + 16 + 1, PANEL), np.nan, np.float32)
    transformer.attend(queries, keys, values, 2, scratch, out)
    for head in (slice(0, 16), slice(16, 32)):
        powers = np.exp(queries[:, head].astype(float) @ keys[:, head].T / 4)
        assert_allclose(out[:, head], powers / powers.sum(1, keepdims=True) @ values[:, head], atol=1e-5 * gain)


def test_scratch_arrays_are_thread_local() -> None:
    scratch = Scratch()
    main_array = scratch("x", 5, 16)
    with ThreadPoolExecutor(1) as pool:
        thread_array = pool.submit(scratch, "x", 5, 16).result()
    assert np.shares_memory(main_array, scratch("x", 2, 32))
    assert not np.shares_memory(main_array, thread_array)
    assert main_array.ctypes.data % 64 == thread_array.ctypes.data % 64 == 0
