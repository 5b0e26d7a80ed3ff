"""Tests what two live members with array parameters end with, and what they are told."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip.arrays
from gossip.arrays.training import Training
from gossip.errors import GossipError
from tests.arrays.test_arrays import TRUTH, X, join

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("jax"), pytest.mark.usefixtures("long_loop_timeouts")]


def train_two(folder: Path, make: Callable[[int], tuple[Any, Callable[[Any], Any]]], steps: int) -> list[Any]:
    """Return the swarms of two members after their run. `make` gives a member's parameters and its step."""
    (first, first_step), (second, second_step) = make(0), make(1)
    swarms = [join(first, folder / "0", steps=steps)]
    swarms.append(join(second, folder / "1", swarms[0].ticket))

    def run(swarm: Any, step: Callable[[Any], Any]) -> None:
        with swarm:
            params = swarm.params
            while not swarm.is_over:
                params = swarm.step(step(params))
                time.sleep(0.01)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, swarms, (first_step, second_step)))
    assert swarms[0].digest == swarms[1].digest is not None
    return swarms


def test_train_states_learn_end_their_schedule_and_keep_the_final_model(tmp_path: Path) -> None:
    jax, optax = pytest.importorskip("jax"), pytest.importorskip("optax")
    create = pytest.importorskip("flax.training.train_state").TrainState.create
    state = create(apply_fn=max, params={"w": 0 * TRUTH}, tx=optax.adam(optax.cosine_decay_schedule(0.2, 400)))
    step = jax.jit(lambda state: state.apply_gradients(grads={"w": state.params["w"] - TRUTH}))
    step(step(state))
    for swarm in train_two(tmp_path, lambda number: (state, step), 400):
        assert np.abs(swarm.params.params["w"] - TRUTH).mean() < 0.05 and swarm.params.opt_state[1].count > 380
        saved, member = gossip.arrays.load(swarm.folder / "final.npz", state)
        assert member is None and np.array_equal(saved.params["w"], swarm.params.params["w"])


@pytest.mark.parametrize("accumulated", [1, 2])
def test_restarted_train_state_continues_its_optimizer_and_schedule(accumulated: int, tmp_path: Path) -> None:
    jax, optax = pytest.importorskip("jax"), pytest.importorskip("optax")
    create = pytest.importorskip("flax.training.train_state").TrainState.create
    adam = optax.MultiSteps(optax.adam(optax.linear_schedule(0.2, 0, 50), mu_dtype="bfloat16"), accumulated)
    step = jax.jit(lambda state: state.apply_gradients(grads={"w": state.params["w"] - TRUTH}), donate_argnums=0)

    def run(folder: str, steps: int, optimizer: Any = adam) -> Any:
        state = create(apply_fn=max, params={"w": jax.numpy.zeros_like(TRUTH)}, tx=optimizer)
        with join(state, tmp_path / folder, steps=100) as swarm:
            state = swarm.params
            for _ in range(steps):
                state = swarm.step(step(state))
        return swarm.params

    run("stopped", 10)
    run("stopped", 0)
    continued, whole = run("stopped", 10), run("whole", 20)
    assert continued.step == 20 and np.allclose(continued.params["w"], whole.params["w"], atol=1e-5)
    other = run("stopped", 0, optax.MultiSteps(optax.adam(0.1, nesterov=True), accumulated))
    assert np.array_equal(other.params["w"], continued.params["w"]) and other.step == 0


def test_weights_are_saved_although_the_state_is_donated(tmp_path: Path) -> None:
    jnp = pytest.importorskip("jax.numpy")
    state = {"trace": jnp.ones(3)}
    with pytest.raises(KeyboardInterrupt), join(np.zeros(3), tmp_path, steps=100, state=state) as swarm:
        swarm.step(np.ones(3), state)[1]["trace"].delete()
        raise KeyboardInterrupt
    with join(np.zeros(3), tmp_path, steps=100, state={"trace": jnp.zeros(3)}) as swarm:
        assert swarm.params.tolist() == [1, 1, 1]


@pytest.mark.soak
def test_nnx_module_with_a_bound_step_ends_as_the_common_model(tmp_path: Path) -> None:
    nnx, optax = pytest.importorskip("flax.nnx"), pytest.importorskip("optax")
    models = [nnx.Linear(40, 20, rngs=nnx.Rngs(seed)) for seed in (0, 1)]

    @nnx.jit
    def train(model: Any, optimizer: Any) -> None:
        optimizer.update(model, nnx.grad(lambda model: ((model(X) - X @ TRUTH) ** 2).mean())(model))

    def make(number: int) -> Any:
        both = models[number], nnx.Optimizer(models[number], optax.adam(0.05), wrt=nnx.Param)
        bound = nnx.cached_partial(train, *both)
        bound()
        bound()
        return both, lambda _: bound() or both

    train_two(tmp_path, make, 300)
    assert np.array_equal(models[0](X), models[1](X)) and np.square(models[0](X) - X @ TRUTH).mean() < 1


def test_equinox_members_with_one_digest_give_the_same_answers(tmp_path: Path) -> None:
    jax, eqx = pytest.importorskip("jax"), pytest.importorskip("equinox")
    both = eqx.nn.make_with_state(eqx.nn.BatchNorm)(40, "batch", mode="batch")

    @eqx.filter_jit
    def apply(norm: Any, state: Any, inference: bool) -> Any:
        return jax.vmap(partial(norm, inference=inference), (0, None), (0, None), "batch")(X + 3, state)

    def make(number: int) -> Any:
        def step(both: Any) -> Any:
            time.sleep(0.02 * number)  # so that the members count different numbers of batches
            return both[0], apply(*both, False)[1]

        step(step(both))
        return both, step

    swarms = train_two(tmp_path, make, 100)
    first, second = (apply(*swarm.params, True)[0] for swarm in swarms)
    saved = gossip.arrays.load(swarms[1].folder / "final.npz", both)[0]
    assert np.array_equal(first, second) and np.array_equal(first, apply(*saved, True)[0])


def test_member_with_another_table_is_warned(tmp_path: Path) -> None:
    def make(number: int) -> Any:
        draw = np.random.default_rng(number)
        params = {"w": 0 * TRUTH, "order": draw.permutation(40), "key": draw.integers(99, size=2, dtype=np.uint32)}
        return params, lambda params: params | {"w": 0.9 * params["w"] + 0.1 * TRUTH}

    with pytest.warns(UserWarning, match="other values in order. gossip"):
        train_two(tmp_path, make, 600)


def test_steps_that_change_nothing_are_named(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with join({"w": TRUTH}, tmp_path) as swarm:
        for _ in range(130):
            swarm.step(swarm.params)
    assert "have not changed the parameters" in "".join(capfd.readouterr())


def test_newcomer_that_trains_its_own_weights_is_stopped(tmp_path: Path) -> None:
    own = {"w": TRUTH[::-1].copy()}
    first = join({"w": TRUTH}, tmp_path / "0")
    with first, join(own, tmp_path / "1", first.ticket) as second, pytest.raises(GossipError, match=r"swarm\.params"):
        second.step(own)


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("drops_result", [False, True])
def test_loop_that_drops_the_updates_is_told(drops_result: bool, tmp_path: Path, capfd: Any) -> None:
    def make(number: int) -> Any:
        last = [0 * TRUTH]

        def step(params: Any) -> Any:
            last[0] = 0.99 * (last[0] if drops_result else params) + 0.01 * (TRUTH + number)
            return last[0]

        return last[0], step

    train_two(tmp_path, make, 500)
    assert ("undo the peers' updates" in "".join(capfd.readouterr())) == drops_result


def test_swarm_and_file_of_the_old_layout_stay_usable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Version 0.7 exchanged and saved an optimizer's state among the parameters."""
    params = {"params": TRUTH, "opt_state": {"trace": TRUTH}}
    with monkeypatch.context() as old:
        old.setattr("gossip.arrays.swarm.Training", partial(Training, is_plain=True))
        first = join(params, tmp_path / "0")
    zeros = {"params": 0 * TRUTH, "opt_state": {"trace": 0 * TRUTH}}
    with first, join(zeros, tmp_path / "1", first.ticket) as second:
        assert np.allclose(second.params["opt_state"]["trace"], TRUTH, atol=0.05)
    gossip.arrays.save(tmp_path / "old.npz", first)
    loaded, member = gossip.arrays.load(tmp_path / "old.npz", zeros)
    with join(loaded, tmp_path / "0", member) as again:
        assert again.key == first.key and np.array_equal(again.params["opt_state"]["trace"], TRUTH)
