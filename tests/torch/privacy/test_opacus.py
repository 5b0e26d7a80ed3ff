"""Members that train with Opacus send only noised updates, keep to their planned steps, and get the final model."""

import gc
import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")
opacus = pytest.importorskip("opacus")

from opacus.utils.batch_memory_manager import BatchMemoryManager  # noqa: E402
from torch import nn  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

import gossip.torch as gossip  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.swarm.protocol.ending import final_mean  # noqa: E402
from gossip.torch.privacy.opacus import STEP_COUNT_FILE, StepCountFile  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.filterwarnings("ignore::UserWarning")]
EPOCH = 8  # steps in an epoch
TIMEOUT_S = 120.0  # only a failing test waits this long


class Loop:
    """A training loop like those in Opacus's tutorials."""

    def __init__(self, folder: Path, batch: int = 4, data_seed: int = 1, middle_layer: Any = None) -> None:
        torch.manual_seed(0)
        self.folder = folder
        self.engine = opacus.PrivacyEngine(accountant="rdp")
        self.model = self.module = nn.Sequential(nn.Linear(4, 8), middle_layer or nn.Tanh(), nn.Linear(8, 2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.5)
        self.x = torch.randn(EPOCH * batch, 4, generator=torch.Generator().manual_seed(data_seed))
        self.loader = DataLoader(TensorDataset(self.x, (self.x[:, 0] > 0).long()), batch)
        self.criterion = nn.CrossEntropyLoss()

    def private(self, **options: Any) -> Loop:
        """Wrap the model, optimizer and loader with Opacus, and return self."""
        arguments = {
            "module": self.model,
            "optimizer": self.optimizer,
            "data_loader": self.loader,
            "max_grad_norm": 1.0,
        }
        if "target_epsilon" in options:
            private_objects = self.engine.make_private_with_epsilon(**arguments | options)
        else:
            private_objects = self.engine.make_private(**arguments | {"noise_multiplier": 1.0} | options)
        self.model, self.optimizer, *criterion, self.loader = private_objects
        self.criterion = criterion[0] if criterion else self.criterion
        return self

    def join(self, ticket: Any = "", **options: Any) -> Any:
        defaults = {"steps": 10**9, "listen": "tcp://127.0.0.1:0", "folder": self.folder}
        return gossip.join(self.model, self.optimizer, ticket, **defaults | options)

    def epoch(self, swarm: Any = None, loader: Any = None) -> None:
        for x, y in loader or self.loader:
            self.optimizer.zero_grad()
            loss = self.criterion(self.module(x), y)
            loss.backward()
            if swarm:
                swarm.log(loss=loss.item(), accuracy=self.x.mean().sigmoid())
            self.optimizer.step()

    def weights(self) -> Any:
        return nn.utils.parameters_to_vector(self.module.parameters()).detach()

    def accounted_steps(self) -> int:
        return sum(steps for _, _, steps in self.engine.accountant.history)


def wait_until(condition: Callable[[], Any]) -> None:
    deadline = time.perf_counter() + TIMEOUT_S
    while not condition():
        assert time.perf_counter() < deadline
        time.sleep(0.02)


@contextmanager
def interrupted(swarm: Any) -> Iterator[Any]:
    """Yield the swarm, and then leave it as after Ctrl-C, without waiting for peers."""
    try:
        yield swarm
    finally:
        swarm.__exit__(KeyboardInterrupt, None, None)


@pytest.mark.parametrize(
    ("batch", "settings"),
    [
        (1, {}),  # with Poisson sampling at batch size 1, a third of the batches are empty
        (4, {"target_epsilon": 8.0, "target_delta": 1e-5, "epochs": 2, "alphas": [4, 8]}),
        (8, {"grad_sample_mode": "ghost"}),
        (8, {"clipping": "per_layer", "max_grad_norm": [0.5] * 4}),
        (4, {"wrap_model": False}),
    ],
)
def test_steps_beyond_private_steps_are_skipped(tmp_path: Path, monkeypatch: Any, batch: int, settings: Any) -> None:
    """Three epochs with a limit of two give the same model and privacy accounting as two epochs without gossip."""
    monkeypatch.setattr("gossip.torch.privacy.secret_noise.secret_generator", lambda device: torch.default_generator)

    def train(loop: Loop, epochs: int, swarm: Any = None) -> None:
        rate = torch.optim.lr_scheduler.ExponentialLR(loop.optimizer, 0.5)
        noise = opacus.schedulers.ExponentialNoise(loop.optimizer, gamma=0.9)
        for epoch in range(epochs):
            assert not swarm or swarm.is_over == (epoch == 2)
            with BatchMemoryManager(
                data_loader=loop.loader, max_physical_batch_size=3, optimizer=loop.optimizer
            ) as physical_loader:
                loop.epoch(swarm, physical_loader)
            rate.step()
            noise.step()

    reference = Loop(tmp_path, batch).private(**settings)
    train(reference, 2)
    loop = Loop(tmp_path, batch).private(**settings)
    with loop.join(private_steps=2 * EPOCH) as swarm:
        train(loop, 3, swarm)
    assert swarm._trainer.steps == 2 * EPOCH
    assert torch.equal(loop.weights(), reference.weights())
    assert loop.engine.accountant.history == reference.engine.accountant.history
    loop.epoch()
    assert loop.accounted_steps() == 3 * EPOCH, "the step limit must not apply after the `with` block"


class InputAccumulator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("total", torch.zeros(8))

    def forward(self, x: Any) -> Any:
        self.total += x.detach().sum(0)
        return x


def received_from(loop: Loop, order: str) -> dict[str, Any]:
    """Return the status, weights, buffers and layout that a newcomer receives from a member with fixed gradients."""

    def fix_gradients(*_: Any) -> None:
        for parameter in loop.module.parameters():
            parameter.grad = parameter.detach().cos()

    loop.optimizer.register_step_pre_hook(fix_gradients)
    with interrupted((loop.private() if order == "before" else loop).join()) as swarm:
        (loop.private() if order == "after" else loop).epoch(swarm)
        swarm.catch_up(TIMEOUT_S)
        wait_until(lambda: any(record["step"] == EPOCH for record in swarm.status()))
        other = Loop(loop.folder.with_suffix(".other"), middle_layer=InputAccumulator())
        with other.join(swarm.ticket) as newcomer:
            wait_until(lambda: newcomer._node.others)
            status = asdict(newcomer._node.others[0])
    status["buffers"] = [buffer.tolist() for buffer in other.module.buffers()]
    return status | {"weights": other.weights().tolist(), "experiment": swarm._description.canonical}


@pytest.mark.parametrize("order", ["before", "after", "never"])
def test_messages_depend_on_private_data_only_through_gradients(tmp_path: Path, monkeypatch: Any, order: str) -> None:
    """`order` says when make_private is called, relative to `join`.

    "never" is the control: without Opacus, different data must lead to different messages.
    """
    monkeypatch.setattr("gossip.loop.checks.guards.COMPARE_EVERY_S", 0.0)
    first, second = (received_from(Loop(tmp_path / str(n), 4 * n, n, InputAccumulator()), order) for n in (1, 2))
    timing_fields = {"sequence", "samples_per_s", "swarm_samples", "run_s", "bytes_sent", "bytes_received", "limit"}
    network_fields = {"links", "members", "cut_off_from"}
    differing = {name for name in first if first[name] != second[name]} - timing_fields - network_fields
    if order == "never":
        assert differing >= {"loss", "buffers"}
    else:
        assert differing == set()


@pytest.mark.parametrize("is_private", [True, False])
def test_a_fast_member_waits_for_a_slow_one(tmp_path: Path, monkeypatch: Any, is_private: bool) -> None:
    """The slow member starts training after the fast member's last step.

    If both use Opacus, the run ends when both have stopped, although its total step count has not been reached.
    """
    monkeypatch.setattr(final_mean, "TRAINING_WAIT_S", TIMEOUT_S / 3)
    fast = Loop(tmp_path / "fast").private()
    slow = Loop(tmp_path / "slow", data_seed=2)
    first = fast.join(private_steps=EPOCH)
    loss_calls = []
    exit_future = Future[None]()
    with (slow.private() if is_private else slow).join(
        first.ticket, loss=lambda: loss_calls.append(1) or 1.0
    ) as second:
        wait_until(lambda: first.members == 2)
        while not first.is_over:
            fast.epoch(first)
        local_weights = fast.weights()
        threading.Thread(target=lambda: exit_future.set_result(first.__exit__(None, None, None)), daemon=True).start()
        wait_until(lambda: exit_future.done() or any(record["phase"] == "paused" for record in second.status()))
        for _ in range(3):
            slow.epoch(second)
        assert not exit_future.done() and not second.is_over
        if not is_private:  # end the run by shortening it for this member only
            second.catch_up(TIMEOUT_S)
            second._node.call(lambda engine: setattr(engine.node.progress, "samples_total", EPOCH), TIMEOUT_S)
            wait_until(lambda: second._node.is_over)
    exit_future.result(TIMEOUT_S)
    assert fast.accounted_steps() == EPOCH and bool(loss_calls) != is_private
    assert first.saved_on_exit is None and second.saved_on_exit is None, "the run is finished"
    assert (fast.weights() - slow.weights()).norm() < 0.2 * (fast.weights() - local_weights).norm()


def test_restart_keeps_spent_step_count(tmp_path: Path, capsys: Any) -> None:
    """The count survives an older or missing checkpoint. If the run folder is lost, the checkpoint's count applies."""
    folder = tmp_path / "run"
    file = tmp_path / "run.pt"
    planned = 2 * EPOCH + 3
    loop = Loop(folder).private()
    with interrupted(loop.join(private_steps=planned)) as swarm:
        loop.epoch()
        gossip.save(file, swarm, accountant=loop.engine.accountant)
        loop.epoch()

    def steps_after_restart(loads_checkpoint: bool) -> int:
        loop = Loop(folder).private()
        with loop.join(
            gossip.load(file, loop.model, loop.optimizer) if loads_checkpoint else "", private_steps=planned
        ):
            loop.epoch()
            loop.epoch()
        assert capsys.readouterr().err.count(f"noised updates for {loop.accounted_steps()} more steps") == 1
        return loop.accounted_steps()

    assert [steps_after_restart(True), steps_after_restart(False)] == [3, 0]
    with pytest.warns(UserWarning, match=f"spent {planned} steps before"), Loop(folder).private().join():
        pass
    shutil.rmtree(folder)
    assert steps_after_restart(True) == EPOCH + 3


@pytest.fixture
def synced_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the size of each file that the test's thread syncs to the disk."""
    sizes: list[int] = []
    test_thread = threading.current_thread()

    def fsync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        if threading.current_thread() is test_thread and stat.S_ISREG(status.st_mode):
            sizes.append(status.st_size)

    monkeypatch.setattr(os, "fsync", fsync)
    return sizes


def test_step_count_is_synced_before_each_step_and_exact_after_exit(tmp_path: Path, synced_sizes: list[int]) -> None:
    """A power failure loses unsynced data, and a lower count would let the member exceed its privacy budget."""

    def check_synced_count(*_: Any) -> None:
        assert synced_sizes[-1] >= loop.accounted_steps()

    loop = Loop(tmp_path).private()
    loop.optimizer.original_optimizer.register_step_pre_hook(check_synced_count)
    count_file = tmp_path / STEP_COUNT_FILE
    with interrupted(loop.join()):
        for _ in range(13):
            loop.epoch()
        assert count_file.stat().st_size > 13 * EPOCH, "the file's size must count some steps in advance"
    assert count_file.stat().st_size == 13 * EPOCH


def test_step_count_file_syncs_rarely_and_reserves_at_most_one_percent(tmp_path: Path, synced_sizes: list[int]) -> None:
    count_file = StepCountFile(tmp_path / STEP_COUNT_FILE)
    for steps in range(1, 10_001):
        count_file.record(steps)
        assert steps <= synced_sizes[-1] <= 1.01 * steps
    assert len(synced_sizes) < 600


def test_updates_without_noise_are_refused(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="call make_private first"):
        Loop(tmp_path).join(private_steps=5)
    with pytest.raises(SpecError, match="a whole number"):
        Loop(tmp_path).private().join(private_steps=0)
    with pytest.raises(SpecError, match="shared_buffers would be sent"):
        Loop(tmp_path, middle_layer=InputAccumulator()).private().join(shared_buffers=["1.total"])
    norm = nn.BatchNorm1d(8).requires_grad_(False)
    loop = Loop(tmp_path, middle_layer=norm).private()  # Opacus accepts a BatchNorm layer if it is frozen
    with loop.join():
        norm.eval()
        loop.epoch()
        with pytest.raises(SpecError, match="this step has no noise"):
            loop.optimizer.original_optimizer.step()
        norm.train()
        with pytest.raises(SpecError, match="layer 1 would send running statistics"):
            loop.epoch()
    assert not norm.running_mean.any()


def test_make_private_after_join_is_detected(tmp_path: Path) -> None:
    loop = Loop(tmp_path)
    with loop.join() as swarm:
        loop.private().epoch()
        loop.private(noise_multiplier=2.0).epoch()
        swarm.log(loss=1.0, accuracy=0.5)
    assert (swarm._privacy.spent, swarm._trainer.loss, swarm._trainer.accuracy) == (2 * EPOCH, 0.0, -1.0)


def test_public_sampler_gets_a_warning(tmp_path: Path) -> None:
    loop = Loop(tmp_path).private()
    with loop.join() as swarm, pytest.warns(UserWarning, match="other members know which samples"):
        swarm.sampler(loop.x)


def test_seed_secretly_gives_noise_that_initial_seed_cannot_reproduce() -> None:
    gossip.seed_secretly()
    noise = torch.randn(100_000)
    assert abs(noise.std() - 1) < 0.05
    assert (noise == torch.randn(100_000, generator=torch.manual_seed(torch.initial_seed()))).sum() < 10


@pytest.mark.parametrize("is_private_first", [True, False])
def test_opacus_is_detected_after_gc_freeze(tmp_path: Path, is_private_first: bool) -> None:
    """Programs freeze their objects before they fork a DataLoader's workers."""
    loop = Loop(tmp_path)
    if is_private_first:
        loop.private()
        gc.freeze()
    with interrupted(loop.join(private_steps=3 if is_private_first else None)) as swarm:
        if not is_private_first:
            loop.private()
            gc.freeze()
        loop.epoch(swarm)
        assert swarm.is_private and not swarm._trainer.loss
        assert loop.accounted_steps() == (3 if is_private_first else EPOCH)
    assert gc.get_freeze_count()
