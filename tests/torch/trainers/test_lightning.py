"""Tests that Lightning's training features keep working with the gossip callback. Skipped without Lightning.

The members share the run's steps, so the callback advances each trainer's epochs and schedules with the run.
"""

import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")
lightning = pytest.importorskip("lightning")

from gossip.rule import Rule  # noqa: E402
from gossip.torch import join  # noqa: E402
from gossip.torch.hooks import lightning_callback  # noqa: E402
from gossip.torch.trainers import lightning as lightning_hooks  # noqa: E402
from tests.torch.fork_server import ForkServer  # noqa: E402
from tests.torch.lockstep import count_steps  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]
X = torch.rand(128, 4, generator=torch.Generator().manual_seed(1))
LISTEN = "tcp://127.0.0.1:0"


class Module(lightning.LightningModule):  # type: ignore[name-defined, misc]
    """Learns to sum its inputs. An epoch has 16 batches."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.backbone = torch.nn.Linear(4, 8)
        self.head = torch.nn.Linear(8, 1)
        self.seen: dict[int, set[int]] = {}  # the indices of the samples trained on, by epoch

    def loss(self, x: Any) -> Any:
        return (self.head(self.backbone(x)).squeeze(1) - x.sum(1)).square().mean()

    def training_step(self, batch: Any, number: int) -> Any:
        self.seen.setdefault(self.current_epoch, set()).update(batch[0].tolist())
        return self.loss(batch[1])

    def train_dataloader(self) -> Any:
        return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.arange(128), X), 8, shuffle=True)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW([parameter for parameter in self.parameters() if parameter.requires_grad], 0.03)


def fit(module: Any, *callbacks: Any, **options: Any) -> Any:
    trainer = lightning.Trainer(
        accelerator="cpu", callbacks=[*callbacks], logger=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False, **options,
    )  # fmt: skip
    trainer.fit(module)
    return trainer


def test_callback_accepts_custom_update_rule(tmp_path: Path) -> None:
    class ZeroRateRule(Rule):
        def controls(self, state: Any, progress: float) -> Any:
            return super().controls(state, progress)._replace(rate=0.0)

    module = Module()
    fit(module, lightning_callback(listen=LISTEN, folder=tmp_path / "a", rule=ZeroRateRule()), max_steps=4)
    assert torch.equal(module.head.weight, Module().head.weight)


class SkipsBatches(Module):
    def training_step(self, batch: Any, number: int) -> Any:
        return None if number % 3 == 0 else super().training_step(batch, number)


class ManualOptimization(Module):
    """Uses two optimizers. The first one's scheduler steps after each batch, and the second one's after each epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch: Any, number: int) -> Any:
        for optimizer in self.optimizers():
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(self.loss(batch[1]))
            optimizer.step()
            self.untoggle_optimizer(optimizer)
        self.lr_schedulers()[0].step()

    def on_train_epoch_end(self) -> None:
        self.lr_schedulers()[1].step()

    def configure_optimizers(self) -> Any:
        optimizers = [
            torch.optim.AdamW(self.backbone.parameters(), 0.03),
            torch.optim.SGD(self.head.parameters(), 0.03, 0.5),
        ]
        return optimizers, [
            torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, n)
            for optimizer, n in zip(optimizers, (64, 4), strict=True)
        ]


@pytest.mark.soak_except("ManualOptimization-length1", "SkipsBatches-length0")
@pytest.mark.parametrize(
    ("module_class", "length"),
    [
        (SkipsBatches, {"max_epochs": 4}),
        (ManualOptimization, {"max_epochs": 4}),
        (ManualOptimization, {"max_steps": 128}),
    ],
)
def test_single_member_matches_training_without_callback(tmp_path: Path, module_class: Any, length: Any) -> None:
    plain = fit(module_class(), **length)
    member = fit(
        module_class(), lightning_callback(listen=LISTEN, folder=tmp_path / "run", has_own_data=True), **length
    )
    assert member.global_step == plain.global_step
    assert '"finished"' in (tmp_path / "run" / "run.json").read_text(), "the swarm has made its steps"
    for actual, expected in zip(member.model.parameters(), plain.model.parameters(), strict=True):
        assert torch.allclose(actual, expected, atol=1e-3)
    for optimizer in member.optimizers:
        optimizer.state_dict()


def test_manually_stepped_schedules_follow_swarm(tmp_path: Path) -> None:
    """The swarm's run is half as long as the trainer's, as it is with two members."""
    module = ManualOptimization()
    callback = lightning_callback(listen=LISTEN, folder=tmp_path / "run", steps=32)
    module.on_train_batch_start = lambda *_: count_steps(callback.swarm)
    trainer = fit(module, callback, max_epochs=4)
    step_schedule_position, epoch_schedule_position = (
        scheduler_config.scheduler.last_epoch for scheduler_config in trainer.lr_scheduler_configs
    )
    assert trainer.global_step < 110 and step_schedule_position >= 62 and epoch_schedule_position >= 3


@pytest.mark.soak
def test_reloaded_loaders_are_sharded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.loop.member.FIRST_STEP_S", 0.0)  # the peer never makes a step
    other, module = Module(), Module()
    with join(other, other.configure_optimizers(), steps=10**6, listen=LISTEN, folder=tmp_path / "a") as swarm:
        callback = lightning_callback(swarm.ticket, listen=LISTEN, folder=tmp_path / "b")
        fit(module, callback, max_epochs=3, reload_dataloaders_every_n_epochs=1)
    assert len(module.seen) == 3 and all(len(module.seen[epoch]) < 115 for epoch in range(3))


@pytest.mark.soak
@pytest.mark.parametrize("patient", [None], ids=["shipped timeouts"])
def test_a_backbone_is_unfrozen_at_the_swarms_epoch(tmp_path: Path) -> None:
    """Unfreezing at epoch 25 must follow the swarm's progress, and must reach the peer, which unfreezes nothing.

    The peer makes most of the steps, so the trainer's own steps would never add up to 25 epochs. Unfreezing
    reconnects the members, and one may download the model again, so neither may wait for the other's steps for long.
    """
    other, module = Module(), Module()
    other.backbone.requires_grad_(False)
    optimizer = other.configure_optimizers()
    swarm = join(other, optimizer, steps=800, scaling="none", listen=LISTEN, folder=tmp_path / "a")
    callback = lightning_callback(swarm.ticket, listen=LISTEN, folder=tmp_path / "b")
    step_permits = threading.Semaphore(0)

    def on_train_batch_start(*_: Any) -> None:
        step_permits.release(3)
        time.sleep(0.01)

    module.on_train_batch_start = on_train_batch_start

    def train() -> None:
        with swarm:
            while not swarm.is_over:
                step_permits.acquire(timeout=0.3)
                other.loss(X).backward()
                optimizer.step()
                optimizer.zero_grad()

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(train)
        finetuning = lightning.pytorch.callbacks.BackboneFinetuning(25, lambda epoch: 1.0, backbone_initial_lr=0.01)
        fit(module, finetuning, callback, max_epochs=50)
        future.result()
    moved = (module.backbone.weight - Module().backbone.weight).abs().max()
    assert moved > 0.005 and (module.backbone.weight - other.backbone.weight).abs().max() < 0.2 * moved


class FakeSwarm:
    """Imitates a swarm of four equally fast members, so that each local step counts as four.

    Leaving the swarm sets the head's bias to 7, which marks that the members' final mean was loaded.
    """

    members = 4
    folder = Path("runs/torch")
    steps_before = 0  # the steps that the swarm has made before this member joins

    def __init__(self, model: Any, optimizers: Any, ticket: str, steps: int) -> None:
        self.model = model
        self.total_steps = steps
        self.steps = self.steps_before
        optimizers[0].register_step_post_hook(lambda *_: setattr(self, "steps", self.steps + 4))

    def resume_at(self, fraction: float) -> None:
        assert fraction == 0

    progress = property(lambda self: min(1.0, self.steps / self.total_steps))
    is_over = property(lambda self: self.progress == 1)
    digest = ticket = ""
    is_private = False

    def elect(self, name: str, decide: Any) -> None: ...

    def on_batch_size(self, samples: int) -> None: ...

    def on_evaluation(self, values: Any) -> None: ...

    def log(self, loss: Any) -> None:
        self.model.reported = loss.item()

    def mean(self) -> Any:
        """Load the final model, once."""
        if not self.digest:
            self.model.head.bias.data.fill_(7.0)
        self.digest = "7"
        return nullcontext()

    def __exit__(self, *_: Any) -> None:
        self.mean()


class ScheduledModule(Module):
    """Has a cosine schedule of 8 epochs, and records its rates and validations."""

    def __init__(self, shuffles: bool = True) -> None:
        super().__init__()
        self.shuffles = shuffles
        self.rates = []
        self.validated_epochs = []  # the epoch of each validation

    def training_step(self, batch: Any, number: int) -> Any:
        self.rates.append(self.optimizers().param_groups[0]["lr"])
        loss = super().training_step(batch, number)
        self.last_loss = loss.item()
        return loss

    def train_dataloader(self) -> Any:
        return torch.utils.data.DataLoader(super().train_dataloader().dataset, 8, shuffle=self.shuffles)

    def val_dataloader(self) -> Any:
        return torch.utils.data.DataLoader(X, 128)

    def validation_step(self, batch: Any) -> None:
        self.validated_epochs.append(self.current_epoch)

    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8)]


@pytest.fixture
def fit_in_fake_swarm(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(lightning_hooks, "join", FakeSwarm)
    return lambda *args, **options: fit(*args, lightning_callback(has_own_data=True), num_sanity_val_steps=0, **options)


COSINE = [0.015 * (1 + math.cos(math.pi * epoch / 8)) for epoch in range(8)]
LIMITS = [
    {"max_steps": 128},
    {"max_steps": 128, "max_epochs": 1000, "min_steps": 100},
    {"max_epochs": 8, "min_epochs": 8},
]


@pytest.mark.parametrize("shuffles", [True, False])
@pytest.mark.parametrize("limits", LIMITS)
def test_epochs_follow_swarm_progress(fit_in_fake_swarm: Any, limits: Any, shuffles: bool) -> None:
    module = ScheduledModule(shuffles)
    trainer = fit_in_fake_swarm(module, check_val_every_n_epoch=4, **limits)
    assert list(dict.fromkeys(module.rates)) == pytest.approx(COSINE)
    assert module.validated_epochs == [3, 7]
    assert trainer.global_step == 32 and module.head.bias == 7, "no step follows the final mean"
    assert shuffles or len(set().union(*module.seen.values())) == 128, "data in a fixed order are read to their end"
    assert all(getattr(trainer, name) == value for name, value in limits.items())
    assert (trainer.check_val_every_n_epoch, trainer.val_check_batch) == (4, 16)


def test_late_joiner_skips_completed_epochs(fit_in_fake_swarm: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeSwarm, "steps_before", 84)  # 5.25 epochs of 16 steps
    module = ScheduledModule()
    fit_in_fake_swarm(module, max_epochs=8)
    assert module.validated_epochs == [5, 6, 7] and list(dict.fromkeys(module.rates)) == pytest.approx(COSINE[5:])


@pytest.mark.parametrize(("shuffles", "has_norm"), [(True, False), (True, True), (False, True)])
def test_weights_are_averaged_over_the_swarms_epochs(fit_in_fake_swarm: Any, shuffles: bool, has_norm: bool) -> None:
    module = ScheduledModule(shuffles)
    averaging = lightning.pytorch.callbacks.StochasticWeightAveraging(0.01, 5)
    norm = torch.nn.BatchNorm1d(8)
    layers = [module.backbone, norm] if has_norm else [module.backbone]
    module.backbone = torch.nn.Sequential(*layers)
    fit_in_fake_swarm(module, averaging, max_epochs=8)
    assert averaging.n_averaged == 4 and module.head.bias == averaging._average_model.head.bias
    assert norm.num_batches_tracked == (16 if has_norm else 0) and norm.momentum == 0.1


def test_accumulation_does_not_divide_the_reported_loss(fit_in_fake_swarm: Any) -> None:
    module = ScheduledModule()
    fit_in_fake_swarm(module, max_epochs=2, accumulate_grad_batches=4)
    assert module.reported == pytest.approx(module.last_loss)


# A script that trains two ranks with the strategy named in its argument, and prints whether the backbone has changed.
STRATEGY = """
import json, pickle, sys, pytest, torch, lightning
from gossip.torch.hooks import lightning_callback
from patience import be_patient

be_patient(pytest.MonkeyPatch())  # spawned processes do not inherit the settings

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.backbone, self.head = torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)
    def training_step(self, x, _):
        return (self.head(self.backbone(x)).squeeze(1) - x.sum(1)).square().mean()
    def configure_optimizers(self):
        return torch.optim.AdamW(self.head.parameters(), lr=0.03)
    def on_train_end(self):
        both = self.all_gather(self.backbone.weight.detach())
        assert torch.equal(*both), "one model on both ranks"

if __name__ == "__main__":
    module = Module()
    before = module.backbone.weight.detach().clone()
    callback = pickle.loads(pickle.dumps(lightning_callback(listen="tcp://127.0.0.1:0", folder="run")))
    callbacks = [lightning.pytorch.callbacks.BackboneFinetuning(1), callback]
    lightning.Trainer(
        accelerator="cpu", strategy=sys.argv[1], devices=2, max_epochs=4, callbacks=callbacks, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    ).fit(module, torch.utils.data.DataLoader(torch.rand(256, 4), 8))
    print(json.dumps([not torch.equal(module.backbone.weight, before)]), flush=True)
"""
# As `python train.py`: spawned processes import the script from its file.
RUN_FILE = "import os, runpy; runpy.run_path(os.path.abspath('train.py'), run_name='__main__')"


@pytest.mark.parametrize("strategy", ["ddp_fork", pytest.param("ddp_spawn", marks=pytest.mark.soak)])
def test_callback_works_with_fork_and_spawn_strategies(forks: ForkServer, tmp_path: Path, strategy: str) -> None:
    """Also covers ddp_notebook, an alias of ddp_fork. The script checks that unfreezing works with two ranks.

    With ddp_spawn, each rank imports PyTorch and Lightning anew. That strategy differs in pickling the callback, which
    the script does with either strategy.
    """
    (tmp_path / "train.py").write_text(STRATEGY)
    assert forks.start(RUN_FILE, tmp_path, strategy).read_json() == [True]
    assert '"finished"' in (tmp_path / "run" / "run.json").read_text()
