"""Tests access to the blocks of a streamed model's leaves. JAX's must stay on their devices."""

import os
import subprocess
import sys
from typing import Any

import numpy as np
import pytest

from gossip.arrays.blocks import LeafBlocks
from gossip.arrays.leaves import Leaves
from gossip.arrays.moments import LOWER_BOUND_FACTOR, OptimizerState
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.device_model import Quantity, read_now

SHAPES = (3,), (7, 100), (0,), (256,), (), (30, 30)
SELECTIONS = [np.int32(blocks) for blocks in ([0, 3, 7], [2, 3, 4], [1], [4, 6, 7])]


@pytest.fixture(params=["numpy", pytest.param("jax", marks=pytest.mark.slow)])
def xp(request: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    if request.param == "numpy":
        return np
    monkeypatch.setattr(Leaves, "_values", lambda *_: pytest.fail("a whole array was fetched"))
    return pytest.importorskip("jax.numpy")


def random_leaves(xp: Any, seed: int) -> list[Any]:
    rng = np.random.default_rng(seed)
    return [xp.asarray(np.float32(rng.uniform(1, 2, shape))) for shape in SHAPES]


def as_blocks(leaves: list[Any]) -> np.ndarray:
    flat = np.concatenate([np.ravel(leaf) for leaf in leaves])
    return np.pad(flat, (0, -flat.size % BLOCK)).reshape(-1, BLOCK)


def streamed(params: Any, state: Any = None) -> tuple[Leaves, OptimizerState, LeafBlocks]:
    leaves = Leaves(params, state)
    averaged = OptimizerState(leaves)
    return leaves, averaged, LeafBlocks(leaves, averaged)


@pytest.mark.soak_except("numpy")
def test_blocks_match_the_flat_vector_and_the_users_arrays_stay_as_they_are(xp: Any) -> None:
    leaves, _, device = streamed(given := random_leaves(xp, 0))
    expected = as_blocks(given)
    is_used = expected != 0
    for blocks in SELECTIONS:
        assert np.array_equal(read_now(device, blocks), expected[blocks])
        assert np.allclose(read_now(device, blocks, Quantity.SKETCH), Quantity.SKETCH.of(expected[blocks]), atol=1e-4)
        seen = leaves.tree()
        before = as_blocks(seen)
        change = np.random.default_rng(1).normal(size=(blocks.size, BLOCK)).astype(np.float32)
        device.write(blocks, -expected[blocks])
        device.add(blocks, change)
        expected[blocks] = (change - expected[blocks]) * is_used[blocks]
        assert np.array_equal(as_blocks(leaves.tree()), expected) and np.array_equal(as_blocks(seen), before)


def test_second_moments_are_summed_and_scaled_in_groups_above_their_bound(xp: Any) -> None:
    state = {"mu": random_leaves(xp, 1), "nu": random_leaves(xp, 2)}
    _, averaged, device = streamed(random_leaves(xp, 0), state)
    expected, firsts = as_blocks(state["nu"]), as_blocks(state["mu"])
    blocks = SELECTIONS[0]
    assert np.allclose(read_now(device, blocks, Quantity.SQUARES), Quantity.SQUARES.of(expected[blocks]))
    factors = np.tile(np.float32([0, 2]), (blocks.size, 4))
    device.scale_squares(blocks, factors, factors / 4)
    scaled = (expected[blocks] + 0.25) * factors.repeat(32, 1) * (expected[blocks] != 0)
    expected[blocks] = np.maximum(scaled, LOWER_BOUND_FACTOR * firsts[blocks] ** 2)
    assert np.allclose(as_blocks(averaged.squares.tree()), expected)


def test_small_updates_of_16_bit_leaves_are_not_rounded_away(xp: Any) -> None:
    leaves, _, device = streamed(xp.full(40 * BLOCK, 1.5, "float16"))
    device.add(np.arange(40, dtype=np.int32), np.full((40, BLOCK), 1e-4, np.float32))
    assert np.mean(np.float64(leaves.tree())) == pytest.approx(1.5001, abs=2e-5)


def test_running_variance_grows_with_the_shift_of_its_mean(xp: Any) -> None:
    leaves, _, device = streamed(
        {"kernel": xp.ones(3, "float32"), "mean": xp.zeros(2, "float32"), "var": xp.ones(2, "float32")}
    )
    change = np.zeros((1, BLOCK), np.float32)
    change[0, :4] = 2, 0, 0, -5
    device.add(np.ones(1, np.int32), change)
    assert leaves.tree()["var"].tolist() == [5.0, 0.5] and not leaves.first_non_finite()


@pytest.mark.slow
def test_only_the_first_read_of_a_shape_counts_as_compiling() -> None:
    device = streamed(random_leaves(pytest.importorskip("jax.numpy"), 0))[2]
    read_now(device, SELECTIONS[0])
    compile_s = device.compile_s
    read_now(device, SELECTIONS[0])
    assert device.compile_s == compile_s > 0


SHARDED_UPDATE = """
import jax, numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from gossip.arrays import blocks, jax_parts
from gossip.swarm.mixing.device_model import Quantity
from gossip.swarm.mixing.parts import Part

values = np.arange(2**20, dtype=np.float32).reshape(1024, 1024)
part = Part(0, 256, 2**20, slice(0, 1024), np.array([0, 5, 2000, 4094]))
change, parts = np.ones((4, 256), np.float32), jax_parts.JaxParts()
expected = values.reshape(-1, 256).copy()
expected[1 + part.rows] += change
for spec in PartitionSpec("d"), PartitionSpec(None, "d"):
    array = jax.device_put(values, NamedSharding(Mesh(np.array(jax.devices()), ("d",)), spec))
    update = jax_parts._compiled(jax_parts._update, blocks._sum, False, array.sharding)
    assert update.lower(part.starts, array, None, change).compile().memory_analysis().temp_size_in_bytes < 2**17
    updated = parts.update(array, part, blocks._sum, change)
    assert updated.sharding.spec == spec and np.array_equal(updated.reshape(-1, 256), expected)
    assert np.array_equal(parts.start_read(updated, part, Quantity.VALUES), expected[1 + part.rows])
assert jax_parts._compiled.cache_info().currsize == 4  # the functions whose memory was checked are those that ran
"""


@pytest.mark.soak
def test_sharded_leaf_is_updated_without_being_gathered() -> None:
    pytest.importorskip("jax")
    four_devices = {"XLA_FLAGS": "--xla_force_host_platform_device_count=4", "JAX_PLATFORMS": "cpu"}
    subprocess.run([sys.executable, "-c", SHARDED_UPDATE], env=os.environ | four_devices, check=True, timeout=120)
