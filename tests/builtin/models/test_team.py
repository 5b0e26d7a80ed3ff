"""Tests that multi-threaded gradients match single-threaded ones, are reproducible, and never deadlock.

A team is a model's thread pool: the calling thread and its helper threads.
"""

import gc
import threading
import time
from collections.abc import Callable

import numpy as np
import pytest

from gossip.builtin.kernels import team
from gossip.builtin.models import model as models
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import Model, build_model

ARCHITECTURES = {
    "dense": ("dense 40", "relu", "dense classes"),
    "conv": ("conv 16 3x3 same", "relu", "conv 16 3x3 same", "maxpool 2", "dense classes"),
    "normalised": (
        *("conv 16 3x3 same nobias", "batchnorm", "relu", "mark a"),
        *("conv 16 3x3 same nobias", "batchnorm", "add a", "relu", "avgpool all", "dense classes"),
    ),
}
SHAPE = (8, 8, 3)
CLASSES = 5


@pytest.fixture(autouse=True)
def _always_use_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use several threads even for the short steps of these tests."""
    monkeypatch.setattr(models, "MULTITHREAD_MULTIPLICATIONS_MIN", 0)


def make_model(chain: str, threads: int) -> Model:
    layers = resolve_layers(ARCHITECTURES[chain], SHAPE, CLASSES)
    return build_model(layers, (0.5,) * 3, (0.3,) * 3, batch=80, threads=threads)


def loss_and_gradient(model: Model, batch: int) -> tuple[float, np.ndarray]:
    rng = np.random.default_rng(batch)
    images, labels = rng.integers(0, 256, (batch, *SHAPE), np.uint8), rng.integers(0, CLASSES, batch, np.uint8)
    gradient = np.full(model.dim, np.nan, np.float32)
    loss = model.loss_and_grad(model.init(1), images, labels, gradient)
    return loss, gradient


@pytest.mark.parametrize("batch", [1, 16, 17, 40, 80])
@pytest.mark.parametrize("threads", [2, 3, 5])
@pytest.mark.parametrize("chain", ARCHITECTURES)
def test_multi_threaded_gradient_matches_single_threaded(chain: str, threads: int, batch: int) -> None:
    """Batch normalisation must use the statistics of the whole batch, not those of one thread's part."""
    single_threaded = loss_and_gradient(make_model(chain, 1), batch)
    multi_threaded = loss_and_gradient(make_model(chain, threads), batch)
    assert multi_threaded[0] == pytest.approx(single_threaded[0], rel=1e-6)
    assert np.linalg.norm(multi_threaded[1] - single_threaded[1]) <= 2e-6 * np.linalg.norm(single_threaded[1])


@pytest.mark.parametrize("chain", ARCHITECTURES)
def test_multi_threaded_gradient_is_bitwise_reproducible(chain: str) -> None:
    """Partial sums are added in the order of the threads, whichever finishes first."""
    model = make_model(chain, 3)
    loss, gradient = loss_and_gradient(model, 70)
    for _ in range(50):
        repeat = loss_and_gradient(model, 70)
        assert repeat[0] == loss and np.array_equal(repeat[1], gradient)


@pytest.mark.soak
def test_sleeping_helpers_never_miss_a_step() -> None:
    """Helpers go to sleep soon after a step. Thousands of randomly timed steps try to hit that transition."""
    model = make_model("dense", 4)
    rng = np.random.default_rng(2)
    images, labels = rng.integers(0, 256, (64, *SHAPE), np.uint8), rng.integers(0, CLASSES, 64, np.uint8)
    x = model.init(1)
    gradient = np.empty(model.dim, np.float32)
    pauses = rng.integers(0, 3000, 2000)
    for pause in pauses:
        model.loss_and_grad(x, images, labels, gradient)
        sum(range(pause))  # a short delay, during which helpers spin or go to sleep


def wait_while(condition: Callable[[], bool]) -> None:
    """Poll until `condition` is false. Changes to the shared flags raise no event to wait for."""
    while condition():
        time.sleep(0.0005)


class LateSemaphore(threading.Semaphore):
    """A semaphore whose waiter wakes only after step number `step` is over, as on a busy machine."""

    def __init__(self, flags: np.ndarray, step: int) -> None:
        super().__init__(0)
        self._flags = flags
        self._step = step

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        super().acquire()
        wait_while(lambda: bool(self._flags[team.STARTED] == self._step))
        return True


def test_helper_that_wakes_late_joins_next_step_once() -> None:
    """A helper that is not needed for one step may wake only during the next step. It must run that step only once."""
    expected = loss_and_gradient(make_model("dense", 1), 48)[1]
    model = make_model("dense", 3)
    assert model._team is not None
    shared = model._team._shared
    shared.wake_semaphores[2] = LateSemaphore(shared.flags, step=2)
    loss_and_gradient(model, 48)
    wait_while(lambda: not shared.flags[team.PARKED + 2])
    for threads in (2, *[3] * 20):
        model.use_threads(threads)
        assert np.linalg.norm(loss_and_gradient(model, 48)[1] - expected) <= 2e-6 * np.linalg.norm(expected)


def test_helper_threads_exit_when_model_is_deleted() -> None:
    """Building many models must not leak threads."""
    before = set(threading.enumerate())
    model = make_model("dense", 3)
    loss_and_gradient(model, 64)
    helpers = set(threading.enumerate()) - before
    assert len(helpers) == 2
    del model
    gc.collect()
    for helper in helpers:
        helper.join(10.0)
    assert not any(helper.is_alive() for helper in helpers)


@pytest.mark.parametrize("threads", [1, 2, 3])
def test_batchnorm_stays_correct_after_reducing_threads(threads: int) -> None:
    """A node gives up threads when other nodes start on its machine, so each thread gets more of the batch."""
    model = make_model("normalised", 4)
    model.use_threads(threads)
    single_threaded, multi_threaded = loss_and_gradient(make_model("normalised", 1), 80), loss_and_gradient(model, 80)
    assert np.linalg.norm(multi_threaded[1] - single_threaded[1]) <= 2e-6 * np.linalg.norm(single_threaded[1])
