"""Tests the averaging of batch normalisation's running variances between members with non-IID data.

The members must end with the variance of their pooled samples, not with the mean of their variances.
"""

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.data.recipes import find_recipe
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.replica import Replica, exchange
from gossip.swarm.mixing.running_variances import RunningVariances

CHANNELS = 40
_random = np.random.default_rng(1)
# [member, sample, channel]. Each of the four members has different means, and a variance of 0.25.
SAMPLES = _random.normal(_random.normal(0, 3, (4, 1, CHANNELS)), 0.5, (4, 500, CHANNELS))


def assert_variances_of_all_samples(replicas: list[Replica], variances: list[np.ndarray]) -> None:
    """Average in pairs, and check `variances`, which are views of the members' models."""
    assert np.mean(variances, axis=0) == pytest.approx(0.25, rel=0.2), "plain averaging would give 0.25"
    for replica in replicas:
        replica.coder.ranges[:] = 16.0  # widen the quantisation range, so that the distant means can be decoded
    for offerer, responder in [(0, 1), (2, 3), (0, 2), (1, 3)] * 3:
        assert not exchange(replicas[offerer], replicas[responder], 1.0, bits=8).offerer.failed
    assert np.array(variances) == pytest.approx(np.tile(SAMPLES.var(axis=(0, 1)), (4, 1)), rel=0.1, abs=0.2)


def test_running_variances_converge_to_the_pooled_variance() -> None:
    means, variances = slice(0, CHANNELS), slice(100, 100 + CHANNELS)
    members = np.zeros((4, BLOCK), np.float32)
    members[:, means] = SAMPLES.mean(axis=1)
    members[:, variances] = SAMPLES.var(axis=1)
    replicas = [Replica(ArrayStore(x, running_variances=[(means, variances)])) for x in members]
    assert_variances_of_all_samples(replicas, list(members[:, variances]))


def test_model_lists_its_running_means_and_variances() -> None:
    recipe = find_recipe("glyphs")
    layers = resolve_layers(
        ("conv 16 3x3", "batchnorm", "relu", "conv 8 3x3", "batchnorm", "dense classes"), recipe.shape, 10
    )
    model = build_model(layers, recipe.mean, recipe.std)
    x = model.init(1)
    assert [(x[means].size, x[variances].size) for means, variances in model.running_variances] == [(16, 16), (8, 8)]
    for means, variances in model.running_variances:
        assert not x[means].any() and (x[variances] == 1).all()


def test_a_variance_that_was_rounded_to_below_zero_is_clipped() -> None:
    x = np.array([-1.0, -1.0, -0.01, 2.0, -1.0], np.float32)
    RunningVariances([(slice(0, 2), slice(2, 4))]).clip(x)
    assert x.tolist() == [-1.0, -1.0, 0.0, 2.0, -1.0]


def test_an_exchange_at_most_halves_a_variance() -> None:
    x = np.float32([0.0, 0.0, 0.02, 0.02])
    with RunningVariances([(slice(0, 2), slice(2, 4))]).widened(x):
        x[2:] -= np.float32([0.005, 0.03])
    assert x[2:] == pytest.approx([0.015, 0.01])
