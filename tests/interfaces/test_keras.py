"""What is particular to Keras: its schedules, callbacks, optimizers and kinds of variables."""

import itertools
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import keras
import numpy as np
import pytest
from keras import callbacks, layers
from linear_members import TRUTH, X, initial_weight, keras_model
from patience import TIMEOUT_S

import gossip.keras
from gossip.errors import GossipError, SpecError
from gossip.keras.fit_call import count_samples
from gossip.keras.settings import layer_settings
from gossip.keras.variables import ModelVariables
from gossip.loop.model.fingerprint import Fingerprint
from gossip.rule.signal import Signal
from gossip.swarm.mixing.learning_rate import RateFactor

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient")]
QUICK_SITE = Path(__file__).parents[1] / "plugins" / "quick_site"
Y = X @ TRUTH


def member(folder: Path, ticket: str = "", **options: Any) -> Any:
    return gossip.keras.callback(ticket, listen="tcp://127.0.0.1:0", folder=folder, **options)


def fit(model: Any, *hooks: Any, epochs: int = 10**4, **options: Any) -> Any:
    return model.fit(X, Y, 16, epochs, verbose=0, shuffle=False, callbacks=list(hooks), **options).history


def has_made_its_steps(callback: Any) -> bool:
    """One member can see the end a step before the other. It then begins no further epoch, and waits for that one."""
    return (swarm := callback.swarm) is not None and (swarm._node.is_over or swarm._is_out_of_steps)


def fit_pair(tmp_path: Path, run: Callable[[int, list[Any]], Any], **options: Any) -> tuple[list[Any], list[Any]]:
    """Call `run(number, callbacks)` for two members, which begin each epoch together. Return them and the results."""
    members = [member(tmp_path / "0", **options)]
    begun = [0.0, 0.0]

    def hooks(number: int) -> list[Any]:
        def meet(epoch: int, logs: Any) -> None:
            begun[number] = epoch + 1
            swarm = members[number].swarm
            time.sleep(0.02)
            deadline = time.monotonic() + 120  # pytest's timeout cannot end this thread
            while begun[1 - number] < begun[number] and not any(map(has_made_its_steps, members)):
                assert time.monotonic() < deadline, begun
                swarm.members  # noqa: B018, since reading it serves downloads
                time.sleep(0.005)
            if epoch + 1 == members[number].params["epochs"]:
                begun[number] = math.inf

        return [members[number], callbacks.LambdaCallback(on_epoch_begin=meet)]

    def run_member(number: int) -> Any:
        try:
            return run(number, hooks(number))
        finally:
            begun[number] = math.inf

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(run_member, 0)
        while members[0].swarm is None:
            assert not first.done(), first.result()
            time.sleep(0.01)
        members.append(member(tmp_path / "1", members[0].swarm.ticket, **options))
        second = pool.submit(run_member, 1)
        return members, [first.result(), second.result()]


@pytest.mark.parametrize("steps_per_execution", [1, 2])
def test_single_member_trains_as_keras_would_and_leaves_no_trace(tmp_path: Path, steps_per_execution: int) -> None:
    def new_model() -> Any:
        rate = 0.05 if steps_per_execution > 1 else keras.optimizers.schedules.CosineDecay(0.05, 20)
        return keras_model(initial_weight(), keras.optimizers.Adam(rate), steps_per_execution=steps_per_execution)

    def halving() -> list[Any]:
        return [callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2)] if steps_per_execution > 1 else []

    plain, model = new_model(), new_model()
    fit(plain, *halving(), epochs=5)
    saving = callbacks.ModelCheckpoint(tmp_path / "model.keras")
    fit(model, hook := member(tmp_path / "run"), saving, *halving(), epochs=5)
    assert hook.swarm.total_steps == 20 and hook.swarm.progress == 1
    for trained in (model, keras.saving.load_model(tmp_path / "model.keras")):
        assert np.allclose(trained.get_weights()[0], plain.get_weights()[0], atol=1e-4)
    assert not {"train_step", "apply"} & {*vars(model), *vars(model.optimizer)}


class Numbered(keras.utils.PyDataset):
    def __len__(self) -> int:
        return 60

    def __getitem__(self, index: int) -> tuple[Any, Any]:
        return (batch := np.arange(2.0 * index, 2 * index + 2)[:, None]), batch


def numbered_inputs(kind: str) -> dict[str, Any]:
    """Return the arguments of `fit` for 60 batches of two samples, whose inputs are their numbers."""
    x = np.arange(120, dtype="float32")[:, None]
    if kind == "tf.data":
        import tensorflow as tf

        return {"x": tf.data.Dataset.from_tensor_slices((x, x)).batch(2).filter(lambda *_: True)}
    if kind == "DataLoader":
        from torch.utils.data import DataLoader

        return {"x": DataLoader(list(zip(x, x, strict=True)), 2)}
    return {
        "arrays": {"x": x, "y": x, "batch_size": 2},
        "generator": {"x": (Numbered()[index] for index in itertools.count()), "steps_per_epoch": 60},
        "PyDataset": {"x": Numbered()},
        "workers": {"x": Numbered(workers=2, max_queue_size=1)},
    }[kind]


@pytest.mark.parametrize(
    "kind",
    ["arrays", "PyDataset"]
    + [pytest.param(kind, marks=pytest.mark.soak) for kind in ("generator", "workers", "tf.data", "DataLoader")],
)
def test_a_latecomer_goes_on_behind_the_batches_that_are_used(tmp_path: Path, kind: str) -> None:
    used: list[list[float]] = [[], []]
    members = [member(tmp_path / "0", steps=1000, has_own_data=False)]

    def run(number: int, before_batch: Callable[[int], None]) -> None:
        model = keras.Sequential([keras.Input((1,)), layers.Dense(1)])
        model.compile(keras.optimizers.SGD(1e-6), "mse")

        def record(batch: Any) -> None:
            used[number] += keras.ops.convert_to_numpy(batch[0]).ravel().tolist()

        def watch(logs: Any) -> None:
            model.train_function = partial(members[number].swarm.backend.peek, model.train_function, record)

        hook = callbacks.LambdaCallback(
            on_train_begin=watch, on_train_batch_begin=lambda batch, logs: before_batch(batch)
        )
        with pytest.raises(InterruptedError):
            model.fit(**numbered_inputs(kind), shuffle=False, verbose=0, callbacks=[members[number], hook])

    def stop_at_ten(batch: int) -> None:
        if batch == 10:
            raise InterruptedError

    def let_second_train(batch: int) -> None:
        if batch == 10:
            members.append(member(tmp_path / "1", members[0].swarm.ticket, has_own_data=False))
            with ThreadPoolExecutor(1) as pool:
                second = pool.submit(run, 1, stop_at_ten)
                while not second.done():
                    members[0].swarm.members  # noqa: B018, since reading it serves downloads
                    time.sleep(0.01)
                second.result()
            raise InterruptedError

    run(0, let_second_train)
    # Keras keeps the batches that its workers have fetched before the callbacks begin: a full queue, and two more.
    early_batches = 3 if kind == "workers" else 0
    assert early_batches or used[0] == list(range(20))
    assert len({*used[0], *used[1]}) >= 2 * 2 * (10 - early_batches)  # two members, and two samples in a batch


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["arrays", "generator", "PyDataset", "tf.data", "DataLoader"])
def test_a_member_alone_gets_every_batch_of_each_epoch_in_order(tmp_path: Path, kind: str) -> None:
    weights = []
    for hooks in [], [member(tmp_path, steps=120, has_own_data=False)]:
        model = keras.Sequential([keras.Input((1,)), layers.Dense(1, kernel_initializer="zeros")])
        model.compile(keras.optimizers.SGD(1e-6), "mse")
        history = model.fit(**numbered_inputs(kind), epochs=2, shuffle=False, verbose=0, callbacks=hooks).history
        weights.append([*model.get_weights()[0].ravel(), *history["loss"]])
    assert np.allclose(*weights, rtol=1e-3)


def test_updates_reach_the_model_within_an_epoch(tmp_path: Path) -> None:
    """Member 1 learns only from its peer. No callback reads `self.model`, which would make Keras reload its state."""
    losses: list[float] = []
    deadline = time.monotonic() + TIMEOUT_S

    def has_learnt() -> bool:
        return bool(losses) and losses[-1] < 0.8 * losses[0]

    def run(number: int, hooks: list[Any]) -> None:
        model = keras_model(initial_weight(), keras.optimizers.SGD(0.0 if number else 1.0))

        def before_batch(batch: int, logs: Any) -> None:
            if number:
                losses.append(float(logs["loss"]))
            while not losses and time.monotonic() < deadline:  # member 1's first loss is that of the initial weights
                hooks[0].swarm.members  # noqa: B018
                time.sleep(0.005)
            time.sleep(0.005)
            model.stop_training = has_learnt() or time.monotonic() > deadline

        watch = callbacks.LambdaCallback(on_train_batch_end=before_batch)
        model.fit(((X, Y) for _ in itertools.count()), verbose=0, shuffle=False, callbacks=[*hooks, watch])

    fit_pair(tmp_path, run, steps=10**6)
    assert has_learnt()


def test_schedules_follow_the_swarm(tmp_path: Path) -> None:
    """Each member makes half of the steps."""

    def run(number: int, hooks: list[Any]) -> Any:
        def count_steps(epoch: int, logs: Any) -> None:
            if not hooks[0].swarm._node.is_over:  # a step that overlaps with the run's end may never be counted
                hooks[0].swarm._flush_step_count()

        model = keras_model(initial_weight(), keras.optimizers.SGD(1.0))
        epochs: list[int] = []
        count = callbacks.LambdaCallback(on_epoch_end=count_steps)
        fit(model, *hooks, count, callbacks.LearningRateScheduler(lambda epoch, rate: epochs.append(epoch) or rate))
        return epochs

    members, epochs = fit_pair(tmp_path, run, steps=160, scaling="none")
    for hook, seen in zip(members, epochs, strict=True):
        assert seen == list(range(len(seen))) and hook.swarm.own_steps / 4 < len(seen) <= 40


def test_optimizers_schedule_follows_the_swarms_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip.keras.Swarm, "progress", 0.75)
    model = keras_model(initial_weight(), keras.optimizers.SGD(keras.optimizers.schedules.PolynomialDecay(1, 100, 0)))
    stop = callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: setattr(model, "stop_training", True))
    fit(model, member(tmp_path, steps=100), stop)
    gradient = 2 / Y[:16].size * X[:16].T @ (X[:16] @ initial_weight() - Y[:16])
    assert np.allclose(model.get_weights()[0], initial_weight() - 0.25 * gradient, atol=1e-5)


@pytest.mark.soak
def test_members_lower_their_rates_and_stop_together(tmp_path: Path) -> None:
    """The second member's own score never improves, so that alone it would stop after a few epochs."""

    def run(number: int, hooks: list[Any]) -> Any:
        def set_score(epoch: int, logs: dict[str, float]) -> None:
            logs["score"] = 1.0 if number else max(0, 20 - epoch)

        model = keras_model(initial_weight(), keras.optimizers.SGD(1.0, use_ema=True))
        stopping = callbacks.EarlyStopping("score", patience=12, mode="min", restore_best_weights=True)
        plateau = callbacks.ReduceLROnPlateau("score", 0.5, patience=5, mode="min", min_lr=0.5)
        swap = callbacks.SwapEMAWeights(swap_on_epoch=True)
        history = fit(model, callbacks.LambdaCallback(on_epoch_end=set_score), stopping, plateau, *hooks, swap)
        return history, model.get_weights()[0]

    members, results = fit_pair(tmp_path, run, steps=10**6)
    assert members[0].swarm.digest == members[1].swarm.digest is not None
    assert np.array_equal(results[0][1], results[1][1]) and set(results[1][0]["score"]) == {1.0}
    for history, _ in results:
        assert history["learning_rate"][18] == 1 and history["learning_rate"][-1] == 0.5 and len(history["loss"]) > 28


def test_member_without_enough_epochs_waits_for_the_final_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last third of the run begins only once that member waits. A shorter wait would get no warning."""
    is_waiting = threading.Event()
    wait_for_end = gossip.keras.Swarm.wait_for_end
    monkeypatch.setattr(gossip.keras.Swarm, "wait_for_end", lambda swarm: is_waiting.set() or wait_for_end(swarm))

    def hold_third_epoch(epoch: int, logs: Any) -> None:
        assert epoch < 2 or is_waiting.wait(TIMEOUT_S)

    def run(number: int, hooks: list[Any]) -> Any:
        model = keras_model(initial_weight(), keras.optimizers.SGD(1.0))
        hold = callbacks.LambdaCallback(on_epoch_begin=hold_third_epoch)
        history = fit(model, *hooks, hold, epochs=2 if number else 100, validation_data=(X, Y))
        return history["val_loss"][-1]

    _, losses = fit_pair(tmp_path, run, steps=24, evaluates_mean=True, has_own_data=False)
    assert losses[0] == losses[1]


@pytest.mark.soak
def test_member_with_little_own_data_repeats_them(tmp_path: Path) -> None:
    def run(number: int, hooks: list[Any]) -> Any:
        return fit(keras_model(initial_weight(), keras.optimizers.SGD(1.0)), *hooks, epochs=2 if number else 100)

    members, histories = fit_pair(tmp_path, run, steps=80)
    assert len(histories[1]["loss"]) > 2 and members[0].swarm.digest == members[1].swarm.digest is not None


def test_members_restore_and_save_the_same_best_weights(tmp_path: Path) -> None:
    """Both write one file. The second member's third epoch has the best score."""
    path, weights = tmp_path / "best.keras", {}

    def run(number: int, hooks: list[Any]) -> Any:
        model = keras_model(initial_weight(), keras.optimizers.SGD(1.0))

        def set_score(epoch: int, logs: dict[str, float]) -> None:
            logs["score"] = 9.0 if (number, epoch) == (1, 2) else 1 / (1 + epoch)
            weights[number, epoch] = model.get_weights()[0]

        stopping = callbacks.EarlyStopping("score", patience=100, mode="max", restore_best_weights=True)
        saving = callbacks.ModelCheckpoint(path, "score", save_best_only=True, mode="max")
        fit(model, callbacks.LambdaCallback(on_epoch_end=set_score), stopping, saving, *hooks)
        return model.get_weights()[0], keras.saving.load_model(path).get_weights()[0]

    _, results = fit_pair(tmp_path, run, steps=80, has_own_data=False)
    assert all(np.array_equal(found, weights[1, 2]) for result in results for found in result)


def test_single_member_that_stops_early_restores_its_best_weights(tmp_path: Path) -> None:
    """The highest loss, which is the first, counts as the best."""
    model = keras_model(initial_weight(), keras.optimizers.SGD(1.0))
    stopping = callbacks.EarlyStopping(patience=2, mode="max", restore_best_weights=True)
    history = fit(model, stopping, member(tmp_path), validation_data=(X, Y))
    assert [point["loss"] for point in gossip.open_run(tmp_path).curves()] == pytest.approx(history["val_loss"])
    assert np.array_equal(model.get_weights()[0], stopping.best_weights[0])


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("swaps", [False, True])
def test_members_end_with_the_mean_of_their_moving_averages(tmp_path: Path, swaps: bool) -> None:
    """This average hardly moves, so it stays far from the final model."""

    def run(number: int, hooks: list[Any]) -> Any:
        model = keras_model(initial_weight(), keras.optimizers.SGD(1.0, use_ema=True, ema_momentum=0.9999))
        fit(model, *hooks, *([callbacks.SwapEMAWeights(swap_on_epoch=True)] if swaps else []))
        averaged = model.get_weights()[0]
        model.load_weights(hooks[0].swarm.folder / "final.weights.h5")
        return averaged, model.get_weights()[0]

    _, ((first, final), (second, _)) = fit_pair(tmp_path, run, steps=80)
    assert np.array_equal(first, second)
    assert np.linalg.norm(first - initial_weight()) < 0.5 * np.linalg.norm(final - initial_weight())


@pytest.mark.parametrize("is_restarted", [False, True])
def test_interrupted_fit_leaves_the_swarm_and_can_go_on(tmp_path: Path, is_restarted: bool) -> None:
    def interrupt(epoch: int, logs: Any) -> None:
        if epoch == 5:
            raise KeyboardInterrupt

    def backup() -> list[Any]:
        return [callbacks.BackupAndRestore(tmp_path / "backup")] if is_restarted else []

    model = keras_model(initial_weight(), keras.optimizers.Adam(0.03))
    first, again = (member(tmp_path / "run", steps=40) for _ in range(2))
    pause = callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: first.swarm._flush_step_count())
    with pytest.raises(KeyboardInterrupt):
        fit(model, pause, first, *backup(), callbacks.LambdaCallback(on_epoch_end=interrupt))
    if is_restarted:
        model = keras_model(initial_weight(), keras.optimizers.Adam(0.03))
    fit(model, again, *backup())
    assert again.swarm.key == first.swarm.key and int(model.optimizer.iterations.numpy()) == 40


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("by_plateau", [False, True])
def test_restarted_fit_continues_its_schedule_after_ctrl_c_in_a_step(tmp_path: Path, by_plateau: bool) -> None:
    """The run begins at epoch 3. Ctrl-C comes when a step has just donated its arrays."""

    def run(folder: str, seed: int, interrupted_step: int = 0) -> Any:
        model = keras_model(initial_weight(seed), keras.optimizers.Adam(0.05))
        model.make_train_function()
        steps, make_function = itertools.count(1), model.make_train_function

        def make_interrupted_function(force: bool = False) -> None:
            make_function(force)
            function = model.train_function

            def step(*args: Any) -> Any:
                result = function(*args)
                if next(steps) == interrupted_step:
                    signal.raise_signal(signal.SIGINT)
                return result

            model.train_function = step if force else function

        model.make_train_function = make_interrupted_function
        schedule = callbacks.LearningRateScheduler(lambda epoch, rate: rate * (1 - epoch / 20))
        if by_plateau:  # which comes at once, and then has nothing left to lower
            schedule = callbacks.ReduceLROnPlateau("loss", 0.1, patience=1, min_delta=100, min_lr=0.01)
        hook = member(tmp_path / folder)
        try:
            history = fit(model, hook, schedule, initial_epoch=3, epochs=11)
        except KeyboardInterrupt:
            return hook._fit.leave(KeyboardInterrupt)
        return history["learning_rate"], int(model.optimizer.iterations.numpy()), hook.swarm.own_steps

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    try:
        run("stopped", 0, interrupted_step=17)
    finally:
        signal.signal(signal.SIGINT, previous)
    (rates, iterations, steps), (whole_rates, _, _) = run("stopped", 1), run("whole", 0)
    assert rates[:4] == pytest.approx(whole_rates[4:]) and iterations == steps + 1 == 33


def test_final_file_holds_the_final_model_and_can_be_written_within_an_epoch(tmp_path: Path) -> None:
    def read(name: str) -> np.ndarray:
        loaded = keras.Sequential([keras.Input((40,)), layers.Dense(20, use_bias=False)])
        loaded.load_weights(tmp_path / "run" / name)
        return loaded.get_weights()[0]

    def depart(batch: int, logs: Any) -> None:
        if hook.swarm.own_steps == 6:
            hook.swarm._on_departure()

    plain, early, model = (keras_model(initial_weight(), keras.optimizers.Adam(0.05)) for _ in range(3))
    fit(plain, epochs=3)
    early.fit(np.tile(X, (2, 1))[:96], np.tile(Y, (2, 1))[:96], 16, verbose=0, shuffle=False)
    fit(model, hook := member(tmp_path / "run"), callbacks.LambdaCallback(on_train_batch_begin=depart), epochs=3)
    assert np.allclose(read("before-departure.weights.h5"), early.get_weights()[0], atol=1e-5)
    assert np.array_equal(read("final.weights.h5"), model.get_weights()[0])
    assert np.allclose(model.get_weights()[0], plain.get_weights()[0], atol=1e-5)


def test_variables_are_named_alike_in_every_process_and_frozen_ones_are_compared() -> None:
    def variables(scale: float = 1.0) -> ModelVariables:
        frozen = layers.Dense(3, use_bias=False, kernel_initializer="ones", trainable=False)
        scaling = layers.Normalization()
        parts = [scaling, frozen, layers.BatchNormalization(trainable=False), layers.Dropout(0.5), layers.Dense(2)]
        model = keras.Sequential([keras.Input((40,)), *parts, layers.BatchNormalization(scale=False)])
        scaling.adapt(X * scale)
        model.compile(keras.optimizers.LossScaleOptimizer(keras.optimizers.AdamW()), "mse")
        return ModelVariables(model)

    first, second, other = variables(), variables(), variables(1.1)
    statistics = [f"batch_normalization_1/{name}" for name in ("beta", "moving_mean", "moving_variance")]
    assert first.weights.names == second.weights.names == ["dense_1/kernel", "dense_1/bias", *statistics]
    assert first.weights.trained == 3 and first.squares.shapes == first.weights.shapes[:3]
    assert first.frozen == second.frozen and len(first.frozen) == 7 and first.settings["dense_1.activation"] == "linear"
    differing = [name for name, tensor in first.frozen.items() if not tensor.is_near(other.frozen[name])]
    assert differing == ["normalization/mean", "normalization/variance"]


def test_constants_are_compared_and_a_model_of_built_parts_is_accepted() -> None:
    class Projected(keras.Model):
        def __init__(self, number: int) -> None:
            super().__init__()
            scaling = layers.Normalization(mean=float(number), variance=1.0)
            self.part = keras.Sequential([keras.Input((3,)), layers.Rescaling(1 + number), scaling, layers.Dense(2)])
            self.projection = self.add_weight((3, 3), keras.initializers.Constant(number), trainable=False, name="p")

    first, second = (ModelVariables(Projected(number)) for number in (0, 1))
    differing = [name for name, tensor in second.frozen.items() if not tensor.is_near(first.frozen[name])]
    assert differing == ["projected/p", "normalization/mean"] and second.settings["rescaling.scale"] == 2


def test_fit_that_stops_alone_ends_its_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    model = keras_model(initial_weight(), "sgd")
    members = [gossip.keras.callback(listen="tcp://127.0.0.1:0", steps=100) for _ in range(2)]
    for hook in members:
        fit(model, hook, callbacks.EarlyStopping("loss", min_delta=100))
    assert members[0].swarm.key != members[1].swarm.key and members[1].swarm.own_steps == 8


def test_bad_input_is_named(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="not built"):
        ModelVariables(keras.Sequential([layers.Dense(2)]))
    with pytest.raises(SpecError, match="got step=: expected one of steps, "):
        gossip.keras.callback(step=5)
    model = keras_model(initial_weight(), "sgd")
    with pytest.raises(GossipError, match="number of batches of this fit"):
        model.fit(((X, Y) for _ in range(9)), verbose=0, shuffle=False, callbacks=[member(tmp_path)])


def test_samples_are_counted() -> None:
    class Batches(keras.utils.PyDataset):
        def __len__(self) -> int:
            return 4

        def __getitem__(self, index: int) -> Any:
            return X[:16], Y[:16]

    assert [count_samples(data) for data in (X, {"a": X}, [X, Y], Batches(), iter(X), None)] == [64] * 4 + [0, 0]


def test_callback_keeps_keras_asynchronous_dispatch(tmp_path: Path) -> None:
    """Without it, Keras fetches all metrics after each batch, and so waits for the device."""
    ours = member(tmp_path, steps=6)
    listed = callbacks.CallbackList([ours])
    assert listed._async_train == callbacks.CallbackList([callbacks.History()])._async_train
    fit(keras_model(initial_weight(), "adam"), ours)
    assert ours.swarm.own_steps == 6


def test_streamed_model_is_read_and_written_in_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """TensorFlow takes the path of a GPU here. No backend may fetch a whole variable until the run has ended."""
    monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0)
    monkeypatch.setattr("gossip.keras.backends.Backend.has_remote_parts", lambda *_: True)
    monkeypatch.setattr("gossip.keras.variables.Variables.first_non_finite", lambda _: "")
    monkeypatch.setattr("gossip.keras.variables.Variables._values", lambda *_: pytest.fail("a variable was fetched"))

    def run(number: int, hooks: list[Any]) -> Any:
        fit(model := keras_model(initial_weight(number), "adam"), *hooks)
        return model.get_weights()[0]

    members, (first, second) = fit_pair(tmp_path, run, steps=160)
    assert np.array_equal(first, second) and not np.allclose(first, initial_weight(), atol=0.01)
    assert all(ours.swarm._trainer.replica.counts.blocks_mixed for ours in members)


def test_accumulated_gradients_train_as_without_a_swarm(tmp_path: Path) -> None:
    def trained(*hooks: Any) -> Any:
        rate = keras.optimizers.schedules.CosineDecay(0.05, 20)
        model = keras_model(initial_weight(), keras.optimizers.Adam(rate, gradient_accumulation_steps=4))
        fit(model, *hooks, epochs=5)
        return model.get_weights()[0]

    assert np.allclose(trained(member(tmp_path)), trained(), atol=1e-4)


def test_executions_count_fully_if_keras_reports_their_first_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keras before 3.11 does so."""
    end_batch = gossip.keras.GossipCallback._end_batch
    monkeypatch.setattr(
        gossip.keras.GossipCallback, "_end_batch", lambda own, call, last, logs: end_batch(own, call, last - 3, logs)
    )
    fit(model := keras_model(initial_weight(), "sgd", steps_per_execution=4), member(tmp_path, steps=24))
    assert int(model.optimizer.iterations.numpy()) == 24


class Tracking(layers.Layer):
    """Adds the moving average of its inputs to them, as a codebook or a target network would enter the answers."""

    def build(self, shape: Any) -> None:
        self.average = self.add_weight(shape[1:], "zeros", trainable=False, name="average")
        self.constant = self.add_weight(shape[1:], keras.initializers.Constant(0.123), trainable=False, name="constant")

    def call(self, inputs: Any, training: bool = False) -> Any:
        if training:
            self.average.assign(keras.ops.stop_gradient(0.9 * self.average + 0.1 * keras.ops.mean(inputs, 0)))
        return inputs + self.average + self.constant


@pytest.mark.soak_except("copied")
@pytest.mark.parametrize("is_streamed", [False, True], ids=["copied", "large"])
def test_non_trainable_weights_are_exchanged_once_they_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recwarn: pytest.WarningsRecorder, is_streamed: bool
) -> None:
    if is_streamed:
        monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0)

    def run(number: int, hooks: list[Any]) -> Any:
        model = keras.Sequential([keras.Input((40,)), Tracking(), layers.Dense(Y.shape[1])])
        model.compile("adam", "mse")
        model.fit(X + number, Y, 16, 10**4, verbose=0, callbacks=hooks)
        return model.get_weights()

    members, (first, second) = fit_pair(tmp_path, run, steps=80)
    assert members[0].swarm.digest == members[1].swarm.digest is not None
    assert all(map(np.array_equal, first, second, strict=True)) and 0.1 < first[0].mean() - X.mean() < 0.9
    assert (first[1] == np.float32(0.123)).all() and not [one for one in recwarn if "non-trainable" in str(one.message)]


def test_state_that_cannot_be_exchanged_is_named() -> None:
    def local_state(order: list[int]) -> Any:
        model = keras.Sequential([keras.Input((3,)), dense := layers.Dense(2)])
        dense._tracker.unlock()
        dense.add_weight((3,), "zeros", "int32", trainable=False, name="order").assign(order)
        return ModelVariables(model).local_state

    own, same, other = map(local_state, ([0, 1, 2], [0, 1, 2], [2, 1, 0]))
    assert not own.new_warning(own.sketch(), [same.sketch()])
    assert "non-trainable weights: dense/order" in own.new_warning(own.sketch(), [other.sketch()])


def difference(first: Any, second: Any, dtype: str = "float32") -> str:
    """Return why a member with the layer `second` would be refused by one with `first`."""
    models = (keras.Sequential([keras.Input((2,), dtype=dtype), layer, layers.Dense(1)]) for layer in (first, second))
    theirs, ours = (Fingerprint(one.settings, one.frozen, one.advice) for one in map(ModelVariables, models))
    return ours.difference(Fingerprint.decode(theirs.encode(theirs.frozen)))


def test_layers_adapted_to_other_data_are_refused_with_advice() -> None:
    def adapted(layer: Any, data: Any) -> Any:
        layer.adapt(np.array(data))
        return layer

    table = X[:, :2] * [1e4, 1] + [1e5, 0]
    tables = table, table + np.array([0, 0.1])  # the large column must not hide the small one
    pairs = [
        (layers.Normalization, tables, "float32"),
        (lambda: layers.Discretization(num_bins=4), tables, "float32"),
    ]
    if keras.backend.backend() == "tensorflow":  # lookups need it
        pairs.append((layers.IntegerLookup, ([1, 1, 2], [1, 2, 2]), "int64"))
        words = [adapted(layers.TextVectorization(), [text]) for text in ("a a b", "a b b")]
        assert layer_settings({"text": words[0]}) != layer_settings({"text": words[1]})
    for new_layer, (data, other), dtype in pairs:
        assert not difference(adapted(new_layer(), data), adapted(new_layer(), data), dtype)
        message = difference(adapted(new_layer(), data), adapted(new_layer(), other), dtype)
        assert "adapt() it to the same samples" in message and "seed" not in message


def test_settings_of_layers_are_compared_but_dropout_may_differ() -> None:
    assert "activation and pooling layers" in difference(layers.ReLU(), layers.ELU())
    assert "negative_slope is 0.2 here" in difference(layers.LeakyReLU(0.1), layers.LeakyReLU(0.2))
    assert not difference(layers.Dropout(0.1), layers.Dropout(0.5))
    assert not difference(layers.ReLU(), layers.Activation("relu"))


@pytest.mark.parametrize("is_wrong", [False, True], ids=["healthy", "wrong"])
def test_members_hear_of_their_mistakes(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    recwarn: pytest.WarningsRecorder,
    is_wrong: bool,
) -> None:
    """The healthy members have the same data too, which Keras alone would shuffle alike."""
    monkeypatch.setattr("gossip.loop.checks.guards.COMPARE_EVERY_S", 0.0)

    def run(number: int, hooks: list[Any]) -> None:
        def load(epoch: int, logs: Any) -> None:
            if is_wrong and epoch == 3:
                model.set_weights(model.get_weights())

        def stop(epoch: int, logs: Any) -> None:
            if epoch > 3 and all(len(status.scales) > 8 for status in hooks[0].swarm._node.others):
                hooks[0].swarm.vote_to_end("the test")

        model = keras_model(initial_weight(), keras.optimizers.SGD(0.001 if is_wrong and number else 0.1))
        others = callbacks.LambdaCallback(on_epoch_begin=load, on_epoch_end=stop)
        model.fit(X, Y, 16, 10**4, verbose=0, shuffle=not is_wrong, callbacks=[*hooks, others])

    fit_pair(tmp_path, run, steps=10**6, has_own_data=is_wrong)
    said = capfd.readouterr().err + "".join(str(warning.message) for warning in recwarn)
    for words in ("the learning rate is 0.001 here", "Pass shuffle=True", "set_weights during fit()"):
        assert (words in said) == is_wrong, said


def test_inputs_scale_is_reported_and_idle_steps_are_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    sizes: list[float] = []
    monkeypatch.setattr("gossip.loop.checks.guards.IDLE_STEPS_MAX", 4)
    monkeypatch.setattr("gossip.loop.checks.guards.Guards.on_inputs", lambda _, rms: sizes.append(rms))
    fit(keras_model(initial_weight(), keras.optimizers.SGD(0.0)), member(tmp_path, steps=8))
    assert sizes == [pytest.approx(np.sqrt(np.square(X[:16]).mean()))]
    assert "Check the learning rate" in capfd.readouterr().err


def test_best_checkpoint_survives_a_member_that_leaves(tmp_path: Path) -> None:
    """Without the member whose scores are high, the pooled score falls, although the model only gets worse."""
    saved: dict[str | int, list[float]] = {"epoch": [], 4: []}

    class Checkpoint(callbacks.ModelCheckpoint):
        def _save_model(self, epoch: int, batch: int, logs: Any) -> None:
            if self.best is None or logs["score"] < self.best:
                self.best = logs["score"]
                saved[self.save_freq].append(epoch)

    def run(number: int, hooks: list[Any]) -> None:
        epochs_with: list[int] = []  # the number of members behind each pooled score

        def score(_: int, logs: dict[str, float]) -> None:
            logs["score"] = 1000.0 * number + len(epochs_with) + 1

        def leave(epoch: int, logs: Any) -> None:
            epochs_with.append(len(hooks[0].swarm.scored_members))
            has_pooled.extend([epoch] if not number and epochs_with[-1] == 2 else [])
            model.stop_training = bool(has_pooled) and (number == 1 or epochs_with[-3:] == [1, 1, 1])

        model = keras_model(initial_weight(), "sgd")
        options = {"monitor": "score", "mode": "min", "save_best_only": True}
        checkpoints = [Checkpoint(tmp_path / "best.keras", save_freq=freq, **options) for freq in saved]
        scores = callbacks.LambdaCallback(on_epoch_end=score, on_train_batch_end=score)
        fit(model, *hooks, scores, *checkpoints, callbacks.LambdaCallback(on_epoch_end=leave))

    has_pooled: list[int] = []
    fit_pair(tmp_path, run, steps=10**6)
    assert saved == {"epoch": [0, 0], 4: [0, 0]}


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("is_swap_first", [False, True])
def test_moving_average_of_the_mean_is_validated_by_swap_ema_weights(tmp_path: Path, is_swap_first: bool) -> None:
    """Alone, the mean is the member's own model, so both its training and its scores are those without gossip."""

    def losses(*hooks: Any) -> list[float]:
        model = keras_model(initial_weight(), keras.optimizers.SGD(1.0, use_ema=True))
        return fit(model, *hooks, epochs=3, validation_data=(X, Y))["val_loss"]

    hooks = [member(tmp_path, evaluates_mean=True), callbacks.SwapEMAWeights()]
    assert losses(*(hooks[::-1] if is_swap_first else hooks)) == pytest.approx(losses(hooks[1]), rel=1e-4)


def check_ranks_form_one_member(tmp_path: Path) -> None:
    """The ranks join the member of this process, with other weights than its own."""
    ranks: list[subprocess.Popen[str]] = []

    def start_ranks(logs: Any) -> None:
        command = sys.executable, Path(__file__).with_name("keras_rank.py"), ours.swarm.ticket, tmp_path
        environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(QUICK_SITE), *sys.path])}
        ranks.extend(subprocess.Popen([*command, rank], env=environment, text=True) for rank in "01")
        while not (tmp_path / "trains").exists() and all(rank.poll() is None for rank in ranks):
            counts.append(ours.swarm.members)
            time.sleep(0.05)

    counts: list[int] = []
    ours, model = member(tmp_path / "ours", steps=120), keras_model(initial_weight(), "adam")
    pause = callbacks.LambdaCallback(on_train_begin=start_ranks, on_epoch_end=lambda *_: time.sleep(0.05))
    try:
        fit(model, ours, pause)
        assert [rank.wait(TIMEOUT_S) for rank in ranks] == [0, 0] and max(counts) <= 2
    finally:
        for rank in ranks:
            rank.kill()
    for rank in "01":
        assert np.array_equal(np.load(tmp_path / f"{rank} {ours.swarm.digest}.npy"), model.get_weights()[0])


def test_fit_on_several_devices_is_one_member_or_refused_by_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if keras.backend.backend() == "torch":
        check_ranks_form_one_member(tmp_path)
        return
    model = keras_model(initial_weight(), "sgd")
    if (backend := keras.backend.backend()) == "tensorflow":
        vars(model)["_distribute_strategy"] = SimpleNamespace(num_replicas_in_sync=2)
    else:
        monkeypatch.setattr(keras.distribution, "distribution", object)
    with pytest.raises(SpecError, match=r"tf\.distribute" if backend == "tensorflow" else r"keras\.distribution"):
        ModelVariables(model)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("SGD", {}),
        ("SGD", {"momentum": 0.8, "nesterov": True}),
        ("AdamW", {"beta_1": 0.8}),
        ("Adam", {"gradient_accumulation_steps": 2}),
        ("RMSprop", {}),
    ],
)
def test_held_steps_leave_the_weights_and_give_the_gradients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, options: dict[str, Any]
) -> None:
    monkeypatch.setattr(RateFactor, "needs_signal", True)
    model = keras_model(initial_weight(), getattr(keras.optimizers, name)(0.001, **options))
    batches = options.get("gradient_accumulation_steps", 1)
    true, weights, gradients = Signal(), [], []
    # Half of X is 0, so its result would depend on which batches happen to form the pairs.
    inputs = np.random.default_rng(0).normal(size=X.shape).astype(np.float32)

    def before_batch(batch: int, logs: Any) -> None:
        swarm, rows = hook.swarm, inputs[16 * batch : 16 * batch + 16]
        weights.append(swarm.backend.read(swarm.variables.weights.variables[0]).copy())
        gradients.append((rows.T @ rows @ (weights[-1] - TRUTH)).ravel())
        if swarm.pairs.wants_gradient and not swarm.pairs.is_held and len(weights) % batches == 0:
            assert np.array_equal(weights[-1], weights[-2 * batches])
            true.on_pair(sum(gradients[-2 * batches : -batches]), sum(gradients[-batches:]), is_adaptive=name != "SGD")

    hooks = [hook := member(tmp_path), callbacks.LambdaCallback(on_train_batch_begin=before_batch)]
    model.fit(inputs, inputs @ TRUTH, 16, 20, verbose=0, shuffle=False, callbacks=hooks)
    measured = hook.swarm._trainer.policy.rate.signal
    assert measured.pairs >= 5 and measured.share == pytest.approx(true.share, abs=0.07)
    assert not np.array_equal(weights[0], weights[-1])


def test_no_held_steps_in_calls_of_several_steps(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setattr(RateFactor, "needs_signal", True)
    plain, model = (keras_model(initial_weight(), "adam", steps_per_execution=2) for _ in range(2))
    fit(plain, epochs=5)
    fit(model, member(tmp_path), epochs=5)
    assert np.allclose(model.get_weights()[0], plain.get_weights()[0], atol=1e-5)
    assert capsys.readouterr().err.count("with steps_per_execution above 1") == 1
