"""Chooses between Winograd's and direct convolution by measuring how far their results differ.

A larger m in F(m x m, 3 x 3) needs fewer multiplications but loses more precision. The error depends on the number of
channels, so it is measured for each combination of channels and filters before the first use. The measurement computes
the gradients of a three-layer network with both algorithms. The convolution is the middle layer, so the gradients
depend on both its forward and its backward pass. With 16 samples and 64 channels this takes 3 ms, once per process.
"""

from collections.abc import Sequence
from functools import cache

import numpy as np

from gossip.builtin.kernels import step
from gossip.builtin.kernels.lanes import LANES
from gossip.builtin.models.execution_plan import Winograd, plan
from gossip.builtin.models.layers import Layer, resolve_layers, size
from gossip.builtin.models.layout import named_parameters, parameter_layout
from gossip.builtin.models.workspace import workspaces

# The largest acceptable relative error for each m. Normal errors are far smaller: for m = 4, about 1e-6 with 16
# channels and 2e-6 with 128 channels, and half as much for m = 2.
ERROR_MAX = {4: 1e-4, 2: 1e-5}
# Wider layers are measured with this many channels, which takes 10 ms. The error grows only with the square root of the
# number of channels.
CHANNELS_MAX = 128


def winograd_up_to(m: int) -> Winograd:
    """Return a function that picks for each layer the largest of `m`, 2 and 0 (direct) that is accurate enough."""
    return lambda channels, filters: largest_accurate_m(channels, filters, m)


@cache
def largest_accurate_m(channels: int, filters: int, largest: int) -> int:
    """Return the m to use for a 3 by 3 convolution, at most `largest`; 0 for direct convolution."""
    for m, error_max in ERROR_MAX.items():
        if m <= largest and error(m, channels, filters) <= error_max:
            return m
    return 0


def error(m: int, channels: int, filters: int, taps: int = 3) -> float:
    """Return the largest relative error of the three weight gradients. `taps` is the kernel size, 3 or 5."""
    channels, filters = min(channels, CHANNELS_MAX), min(filters, CHANNELS_MAX)
    layers = resolve_layers(
        (f"conv {channels} 1x1", f"conv {filters} {taps}x{taps}", "dense 10"), (taps + 3, taps + 3, 3), 10
    )
    winograd, direct = (named_parameters(_gradient(layers, variant), parameter_layout(layers)) for variant in (m, 0))
    weights = [name for name in direct if name.endswith("weight")]
    return float(
        np.max([np.linalg.norm(winograd[name] - direct[name]) / np.linalg.norm(direct[name]) for name in weights])
    )


def _gradient(layers: Sequence[Layer], m: int) -> np.ndarray:
    """Return the gradient, float32[dim], for seeded weights and samples."""
    layout = parameter_layout(layers)
    dim = max(slot.end for slot in layout.values())
    rng = np.random.default_rng(1)
    x, gradient = np.zeros(dim, np.float32), np.zeros(dim, np.float32)
    for parameter in named_parameters(x, layout).values():
        parameter[:] = rng.standard_normal(parameter.shape, np.float32) * np.sqrt(2 / parameter[0].size)
    features = size(layers[0].input)
    images, labels = rng.integers(0, 256, (LANES, features), np.uint8), rng.integers(0, 10, LANES, np.uint16)
    table, sizes = plan(layers, layout, LANES, lambda channels, filters: m)
    views = images, labels, np.arange(LANES)
    for view in views:
        view.flags.writeable = False  # read-only as in Model, so that Numba does not compile a second version
    scale, shift = np.full(features, 1 / 64, np.float32), np.full(features, -2, np.float32)
    samples = step.Samples(*views, scale, shift)
    step.loss_and_grad(table, x, gradient, samples, 0.0, workspaces([sizes])[0])
    return gradient
