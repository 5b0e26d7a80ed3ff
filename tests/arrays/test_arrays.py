"""Tests gossip.arrays with NumPy and, where it is installed, with JAX."""

from collections import namedtuple
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip.arrays
from gossip.arrays.leaves import Leaves
from gossip.arrays.training import Training
from gossip.arrays.trees import flatten
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK

Layer = namedtuple("Layer", "weight bias")
X = np.random.default_rng(0).normal(size=(64, 40)).astype(np.float32)
TRUTH = np.random.default_rng(1).normal(size=(40, 20)).astype(np.float32)


@pytest.fixture(params=["numpy", pytest.param("jax", marks=[pytest.mark.slow, pytest.mark.xdist_group("jax")])])
def xp(request: Any) -> Any:
    return np if request.param == "numpy" else pytest.importorskip("jax.numpy")


def model(xp: Any, seed: int = 0) -> Any:
    weight = np.random.default_rng(seed).normal(0, 0.1, TRUTH.shape).astype(np.float32)
    statistics = {"var": xp.ones(3, "float32"), "mean": xp.zeros(3, "float32")}
    return {"z": [Layer(xp.asarray(weight), xp.zeros(20, "float16"))], "count": xp.asarray(seed), "norm": statistics}


def train(params: Any, rows: Any = X) -> Any:
    weight, bias = params["z"][0]
    return params | {"z": [Layer(weight - 0.1 / len(rows) * rows.T @ (rows @ (weight - TRUTH)), bias)]}


def loss(params: Any) -> float:
    return float(np.square(X @ (np.asarray(params["z"][0].weight) - TRUTH)).mean())


def join(params: Any, folder: Path, ticket: Any = "", steps: int = 10**6, **options: Any) -> Any:
    return gossip.arrays.join(params, ticket, steps=steps, listen="tcp://127.0.0.1:0", folder=folder, **options)


def test_leaves_are_named_alike_in_any_order_and_statistics_come_last(xp: Any) -> None:
    leaves = Leaves(model(xp))
    assert leaves.names == ["z/0/weight", "z/0/bias", "norm/mean", "norm/var"] and leaves.trained == 2
    assert leaves.starts == [0, 800, 4 * BLOCK, 4 * BLOCK + 3]
    assert list(leaves.tree()) == ["z", "count", "norm"] and Leaves(xp.ones(3)).names == ["params"]


def test_edits_keep_types_and_leave_the_users_arrays_alone(xp: Any) -> None:
    params = model(xp) | {"scale": 1.0}
    leaves = Leaves(params)
    for index in range(len(leaves.names)):
        leaves.edit(index)[:] = 5
    for name, old, new in zip(*flatten(params)[:2], flatten(leaves.tree())[1], strict=True):
        assert (type(new), np.asarray(new).dtype) == (type(old), np.asarray(old).dtype)
        assert (np.asarray(old) != 5).all() and (new is old if name == "count" else (np.asarray(new) == 5).all())


def test_factor_scales_each_step_but_neither_updates_nor_statistics(xp: Any) -> None:
    leaves = Leaves({"w": xp.zeros(2, "float32"), "running_mean": xp.zeros(1), "running_var": xp.zeros(1)})
    params = leaves.tree()
    for factor in (3.0, 0.5, 0.875, 0.875, 1.0, 1.0):
        given = leaves.take({name: value + 1 for name, value in params.items()})
        leaves.edit(0)[:] += 100
        leaves.end_step(given, factor)
        params = leaves.tree()
    assert params["w"].tolist() == [600 + 1 + 3 + 0.5 + 2 * 0.875 + 1] * 2 and params["running_mean"] == 6


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda p: p | {"extra": np.ones(1)}, "now also have extra"),
        (lambda p: {"z": p["z"], "count": 1}, "no longer have norm/mean"),
        (lambda p: p | {"z": [Layer(TRUTH.T, p["z"][0].bias)]}, r"z/0/weight is now float32 of shape \(20, 40\)"),
        (lambda p: p | {"z": [Layer(TRUTH.astype(int), p["z"][0].bias)]}, "z/0/weight is now int64"),
    ],
)
def test_changed_structure_is_refused_by_name(change: Callable[[Any], Any], message: str) -> None:
    leaves = Leaves(params := model(np))
    with pytest.raises(SpecError, match=message):
        leaves.take(change(params))
    assert leaves.tree()["z"][0].weight is params["z"][0].weight


@pytest.mark.parametrize(
    ("params", "message"),
    [({"a": np.arange(3)}, "no floating"), ({"a": np.ones(3, complex)}, "a has dtype"), ([object()], "0 is a object")],
)
def test_unusable_parameters_are_refused(params: Any, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        Leaves(params)


def test_loop_that_drops_the_result_of_step_is_told() -> None:
    leaves = Leaves(params := np.zeros(3))
    given = leaves.take(params)
    leaves.edit(0)[:] = 1
    leaves.end_step(given, 1.0)
    with pytest.raises(SpecError, match=r"params = swarm.step\(params\)"):
        leaves.take(params)


def test_second_moments_are_found_and_kept_above_their_bound(xp: Any) -> None:
    params = {"b": xp.zeros(2), "w": xp.zeros(3)}
    state = [{"count": 1, "mu": {"b": xp.full(2, 10.0), "w": xp.zeros(3)}, "nu": params}, xp.ones(1)]
    sgd = Training(params, {"trace": params}).optimizer
    assert sgd.squares is None and sgd.momentum.shapes == [(2,), (3,)]
    adam = Training(params, state)
    adam.take(params, state)
    adam.optimizer.squares.edit(0)[:] = 0.5, 4
    adam.end_step(1.0, 1)
    result = adam.leaves.updated_state()
    assert np.allclose(result[0]["nu"]["b"], [1.9, 4]) and result[1] is state[1] and not state[0]["nu"]["b"].any()
    with pytest.raises(SpecError, match="to both, or to neither"):
        adam.take(params, None)


@pytest.mark.slow
def test_step_inside_mean_is_refused(tmp_path: Path) -> None:
    with join(model(np), tmp_path) as swarm, swarm.mean(), pytest.raises(SpecError, match="make no steps"):
        swarm.step(swarm.params)


@pytest.mark.slow
@pytest.mark.usefixtures("long_loop_timeouts")
def test_saved_member_resumes_with_its_parameters_and_progress(xp: Any, tmp_path: Path) -> None:
    with join(params := model(xp), tmp_path / "run", steps=100) as swarm:
        for _ in range(50):
            params = swarm.step(train(params))
    gossip.arrays.save(tmp_path / "saved.npz", swarm)
    loaded, member = gossip.arrays.load(tmp_path / "saved.npz", model(xp, 3))
    with join(loaded, tmp_path / "run", member) as again:
        assert (again.key, again.progress, loss(again.params)) == (swarm.key, 0.5, loss(params))
    with pytest.raises(SpecError, match="only this file has norm/mean"):
        gossip.arrays.load(tmp_path / "saved.npz", {"z": params["z"]})


@pytest.mark.soak
def test_simulated_members_learn_each_others_rows(tmp_path: Path) -> None:
    def make_member(number: int) -> Any:
        return model(np), lambda params, progress: train(params, X[number::2]), loss

    run = gossip.arrays.simulate(make_member, members=2, steps=600, step_s=0.02, folder=tmp_path / "run")
    assert run.loss < 0.5


@pytest.mark.slow
@pytest.mark.xdist_group("jax")
def test_jax_leaves_keep_what_compilation_depends_on_and_tracers_are_refused() -> None:
    jax = pytest.importorskip("jax")
    committed = jax.device_put(jax.numpy.ones(2, "bfloat16"), jax.devices()[0])
    params = jax.tree_util.Partial(max, [committed, jax.numpy.full(2, 1.0)], jax.random.key(0))
    step = jax.jit(lambda tree: jax.tree.map(lambda leaf: leaf, tree))
    leaves = Leaves(params := step(params))
    for factor in (1.0, 2.0, 2.0):
        given = leaves.take(step(params))
        compiled = step._cache_size()
        leaves.edit(0)[:] = leaves.edit(1)[:] = 3
        leaves.end_step(given, factor)
        params = leaves.tree()
    assert step(params).args[0][0].tolist() == [3, 3] and step._cache_size() == compiled <= 2
    with pytest.raises(SpecError, match="inside jit"):
        jax.jit(leaves.take)(params)
