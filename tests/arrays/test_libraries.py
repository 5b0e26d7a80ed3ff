"""Tests that the usual trees of Flax, Equinox and optax are taken apart rightly. No network is involved."""

import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from gossip.arrays.blocks import LeafBlocks
from gossip.arrays.leaves import Leaves
from gossip.arrays.probes import layer_settings, probes
from gossip.arrays.roles import Role
from gossip.arrays.training import Training
from gossip.errors import SpecError

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("jax")]


@pytest.fixture
def jax() -> Any:
    return pytest.importorskip("jax")


@pytest.fixture
def optax() -> Any:
    return pytest.importorskip("optax")


def weights(jax: Any) -> Any:
    """Equal shapes, so that only names tell whose a moment is. Each weight's value identifies it."""
    return {name: {"w": jax.numpy.full(3, np.float32(n))} for n, name in enumerate(("body", "mu", "nu"), 1)}


def compared(leaves: Leaves) -> list[str]:
    return [name for name, role in zip(leaves.all_names, leaves.roles, strict=True) if role is Role.COMPARED]


GROUPS = {"body": "z", "mu": "a", "nu": "z"}
OPTIMIZERS: dict[str, tuple[Callable[[Any], Any], list[int]]] = {
    "chain": (lambda o: o.chain(o.clip(9), o.adamw(0.1)), [1, 2, 3]),
    "groups": (lambda o: o.multi_transform({"a": o.adam(0.1), "z": o.adam(0.2)}, GROUPS), [1, 2, 3]),
    "frozen": (lambda o: o.multi_transform({"a": o.set_to_zero(), "z": o.adam(0.2)}, GROUPS), [1, 0, 3]),
    "masked": (lambda o: o.masked(o.adam(0.1), {"body": False, "mu": True, "nu": False}), [0, 2, 0]),
    "accumulating": (lambda o: o.MultiSteps(o.adam(0.1), 1), [1, 2, 3]),
    "injected": (lambda o: o.inject_hyperparams(o.adam)(0.1), [1, 2, 3]),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_each_weight_gets_its_own_moments(name: str, jax: Any, optax: Any) -> None:
    make, gradients = OPTIMIZERS[name]
    params, optimizer = weights(jax), make(optax)
    training = Training(params, state := optimizer.init(params))
    for _ in range(2):
        training.take(params, optimizer.update(params, state, params)[1])
        squares = training.optimizer.squares
        assert [squares.read(index)[0] for index in range(3)] == pytest.approx(0.001 * np.square(gradients), rel=1e-3)
        for index in range(3):
            squares.edit(index)[:] = 7
        training.end_step(1.0, 1)
    sevens = [leaf for leaf in jax.tree.leaves(training.leaves.updated_state()) if (leaf == 7).all()]
    assert len(sevens) == np.count_nonzero(gradients) and not training.optimizer.check()


def test_streamed_model_skips_weights_without_moments(jax: Any, optax: Any) -> None:
    training = Training(params := weights(jax), OPTIMIZERS["frozen"][0](optax).init(params))
    ones = np.ones((1, 8), np.float32)
    LeafBlocks(training.leaves, training.optimizer).scale_squares(np.zeros(1, np.int32), ones, ones)
    assert [training.optimizer.squares.read(index)[0] for index in range(3)] == [1, 0, 1]


def test_state_that_cannot_be_averaged_is_named(jax: Any, optax: Any) -> None:
    params = weights(jax)
    assert "averages nothing" in Training(params, optax.adafactor(0.1).init(params)).optimizer.check()
    assert not Training(params, optax.sgd(0.1).init(params)).optimizer.check()
    state = optax.contrib.schedule_free_adamw().init(params)
    with pytest.raises(SpecError, match="Pass the pair"):
        Training(params, state).optimizer.check()
    assert Leaves((params, state)).names[3:] == ["1/z/body/w", "1/z/mu/w", "1/z/nu/w"]


def test_train_state_exchanges_its_model_and_averages_the_moments(jax: Any, optax: Any) -> None:
    class State(pytest.importorskip("flax.training.train_state").TrainState):
        ema_params: Any
        batch_stats: Any
        dropout_key: Any
        best_loss: float
        input_scale: Any
        order: Any

    jnp, params = jax.numpy, weights(jax)
    fields = {"batch_stats": {"mean": jnp.zeros(2), "var": jnp.ones(2)}, "dropout_key": jax.random.PRNGKey(0)}
    fields |= {"ema_params": params, "best_loss": np.inf, "input_scale": jnp.ones(()), "order": jnp.arange(5)}
    training = Training(state := State.create(apply_fn=max, params=params, tx=optax.adam(0.1), **fields))
    assert {name.partition("/")[0] for name in training.leaves.names} == {"params", "ema_params", "batch_stats"}
    assert compared(training.leaves) == ["input_scale", "order"]
    training.take(jax.jit(lambda state: state.apply_gradients(grads=params))(state), None)
    training.optimizer.squares.edit(0)[:] = 7
    training.end_step(1.0, 1)
    assert training.leaves.tree().opt_state[0].nu["body"]["w"].tolist() == [7] * 3


@pytest.mark.parametrize("accumulated", [1, 4])
def test_schedule_counts_the_steps_of_the_swarm(accumulated: int, jax: Any, optax: Any) -> None:
    """A newcomer joins at step 400, and then makes a third of the steps."""
    params, optimizer = weights(jax), optax.MultiSteps(optax.adam(optax.linear_schedule(1, 0, 99)), accumulated)
    training, update = Training(params, state := optimizer.init(params)), jax.jit(optimizer.update)
    training.schedules.begin(400)
    for step in range(1, 41):
        training.take(params, update(params, state)[1])
        training.end_step(1.0, 400 + 3 * step)
        state = training.leaves.updated_state()
    assert [part.count for part in state.inner_opt_state] == [40 // accumulated, 520 // accumulated]
    assert update._cache_size() == 1 and not training.leaves.collects_factors


def test_injected_rate_is_told_to_the_guards(jax: Any, optax: Any) -> None:
    training = Training(params := weights(jax), optax.inject_hyperparams(optax.adam)(0.5).init(params))
    other = Training(params, optax.inject_hyperparams(optax.adam)(0.01).init(params))
    own, others = (probes(lambda one=one: one).scales(False) for one in (training, other))
    assert "0.5 here, and 0.01" in next(own.warnings([others.encode()]))


def test_large_leaf_is_sampled_on_its_device(jax: Any) -> None:
    values = np.arange(300 * 400, dtype=np.float32).reshape(300, 400)
    on_host, on_device = Training(values), Training(array := jax.numpy.asarray(values))
    assert np.array_equal(probes(lambda: on_host).sample_weights(99), probes(lambda: on_device).sample_weights(99))
    assert array._npy_value is None


def test_nnx_objects_are_updated_in_place_for_a_bound_step(jax: Any, optax: Any) -> None:
    nnx = pytest.importorskip("flax.nnx")
    rngs = nnx.Rngs(0)
    model = nnx.Sequential(nnx.Linear(2, 2, rngs=rngs), nnx.BatchNorm(2, rngs=rngs), nnx.Dropout(0.1, rngs=rngs))
    optimizer = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)

    @nnx.jit
    def train(model: Any, optimizer: Any) -> None:
        optimizer.update(model, nnx.grad(lambda model: model(jax.numpy.eye(2))[0, 0])(model))

    bound, training = nnx.cached_partial(train, model, optimizer), Training(model, optimizer)
    training.take(model, optimizer)
    training.leaves.edit(0)[:] = training.optimizer.squares.edit(0)[:] = 50
    training.end_step(1.0, 1)
    assert training.leaves.updated_tree() is model and training.leaves.updated_state() is optimizer
    bound()
    assert np.allclose(model.layers[0].bias[...], 50, atol=1) and not compared(training.leaves)
    assert np.allclose(optimizer.opt_state[0].nu["layers"][0]["bias"][...], 50, atol=1)
    assert Training((model, optimizer)).optimizer.squares.shapes == training.leaves.shapes[:4]


def test_equinox_settings_stay_local_and_its_statistics_are_found(jax: Any, optax: Any) -> None:
    eqx = pytest.importorskip("equinox")

    class Model(eqx.Module):
        mlp: Any = eqx.field(default_factory=lambda: eqx.nn.MLP(2, 2, 3, 1, key=jax.random.key(0)))
        norm: Any = eqx.field(default_factory=lambda: eqx.nn.BatchNorm(2, "batch", mode="batch"))
        dropout: Any = eqx.field(default_factory=lambda: eqx.nn.Dropout(0.1))
        scale: float = 2.0

    model, statistics = eqx.nn.make_with_state(Model)()
    training = Training((model, statistics), optax.adam(0.1).init(eqx.filter(model, eqx.is_array)))
    leaves = training.leaves
    assert leaves.trained == 6 and leaves.names[6:] == ["1/1/0", "1/1/1"] and training.optimizer.squares
    assert compared(leaves)[-1] == "0/scale" and "0/dropout/p" not in compared(leaves)
    assert dict(layer_settings(leaves))["0/mlp/activation"] == "relu"
    training.set_batch_counters(77)
    assert leaves.tree()[1].get(model.norm.batch_counter) == 77


@pytest.mark.parametrize(("module", "library"), [("mlx.core", "MLX"), ("cupy", "CuPy")])
def test_arrays_of_other_libraries_are_refused_by_name(module: str, library: str) -> None:
    with pytest.raises(SpecError, match=f"w is {library}'s array.*convert"):
        Leaves({"w": type("array", (), {"__module__": module})()})


def test_array_that_spans_processes_is_refused() -> None:
    with pytest.raises(SpecError, match="w spans several processes"):
        Leaves({"w": np.ones(2).view(type("Remote", (np.ndarray,), {"is_fully_addressable": False}))})


STACKED_COPIES = """
import jax, numpy as np, optax, pytest
from flax import jax_utils
from flax.training.train_state import TrainState
from gossip.arrays.training import Training
from gossip.errors import SpecError

params = {"b": np.zeros(4, "float32"), "w": np.eye(3, dtype="float32")}
state = jax_utils.replicate(TrainState.create(apply_fn=max, params=params, tx=optax.adam(lambda count: 0.0)))
train = jax.pmap(lambda state: state.apply_gradients(grads=jax.lax.pmean(state.params, "d")), "d", donate_argnums=0)
training = Training(state)
assert training.leaves.shapes == training.optimizer.squares.shapes == [(4,), (3, 3)]
for step in 1, 2, 3:
    training.take(train(state), None)
    training.leaves.edit(0)[:] += 1
    training.end_step(2.0, 2 * step)
    state = training.leaves.tree()
assert np.array_equal(state.params["b"], np.full((4, 4), 3)) and state.opt_state[1].count.tolist() == [6] * 4
shift = jax.pmap(lambda state, n: state.replace(params=jax.tree.map(lambda w: w + n, state.params)))
apart = shift(state, np.arange(4))
with pytest.raises(SpecError, match="pmean"):
    training.take(apart, None)
assert Training(apart).leaves.shapes == [(4, 4), (4, 3, 3)]  # an ensemble
"""


def test_copies_for_pmap_are_one_model() -> None:
    pytest.importorskip("flax")
    four_devices = {"XLA_FLAGS": "--xla_force_host_platform_device_count=4", "JAX_PLATFORMS": "cpu"}
    subprocess.run([sys.executable, "-c", STACKED_COPIES], env=os.environ | four_devices, check=True, timeout=120)
