"""Tests that joining a swarm has no side effects on a PyTorch program.

A swarm with a single member has no peer to average with, so training in it must exactly match ordinary training.
"""

import random
import warnings
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from torch import nn, optim  # noqa: E402
from torch.optim import lr_scheduler  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from gossip.errors import SpecError  # noqa: E402
from gossip.torch import join  # noqa: E402
from gossip.torch.hooks import lightning_callback, trainer_callback  # noqa: E402
from gossip.torch.optim.scaled_rate import ScaledRate  # noqa: E402
from gossip.torch.optim.schedules import advance_schedule  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
X = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
LISTEN = "tcp://127.0.0.1:0"
EPOCHS = 3
STEPS = 12


class PlainLoop:
    """An ordinary training program. Each subclass changes one aspect of it."""

    def __init__(self) -> None:
        for seed in torch.manual_seed, np.random.seed, random.seed:
            seed(1)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Tanh(), nn.Linear(8, 1))
        self.loader = torch.utils.data.DataLoader(X, 8, shuffle=True)
        self.optimizer = self.prepare()
        parts = [lr_scheduler.LinearLR(self.optimizer), lr_scheduler.CosineAnnealingLR(self.optimizer, STEPS)]
        self.schedule = lr_scheduler.ChainedScheduler(parts)
        self.rates = []

    def prepare(self) -> Any:
        return optim.SGD(self.model.parameters(), 0.05, momentum=0.9, weight_decay=0.01, nesterov=True)

    def loss(self, x: Any) -> Any:
        self.rates.append(float(self.optimizer.param_groups[0]["lr"]))
        return (self.predict(x + random.random() * np.random.rand()) - x[:, :1]).square().mean()

    def predict(self, x: Any) -> Any:
        return self.model(x)

    def backward(self, x: Any) -> Any:
        self.optimizer.zero_grad()
        loss = self.loss(x)
        loss.backward()
        return loss

    def step(self, x: Any) -> None:
        self.backward(x)
        self.optimizer.step()

    def run(self, folder: Path, join_options: dict[str, Any]) -> None:
        """Train in a swarm with these arguments of `join`, or without a swarm if they are empty."""
        with join(self.model, self.optimizer, steps=STEPS, **join_options) if join_options else nullcontext() as swarm:
            for epoch in range(EPOCHS):
                with swarm.mean() if swarm else nullcontext():
                    assert not swarm or swarm.saved().steps == epoch * STEPS // EPOCHS
                for x in self.loader:
                    self.step(x)
                    self.schedule.step()

    def state(self) -> dict[str, Any]:
        return {
            "values": {name: tensor.tolist() for name, tensor in self.model.state_dict().items()},
            "gradients": [
                parameter.grad is not None and parameter.grad.tolist() for parameter in self.model.parameters()
            ],
            "modes": [(type(module), module.training) for module in self.model.modules()],
            "schedule": (self.rates, self.schedule.state_dict()),
            "random": (torch.get_rng_state().tolist(), np.random.get_state()[2], random.getstate()),
        }


class Dampening(PlainLoop):
    def prepare(self) -> Any:
        return optim.SGD(self.model.parameters(), 0.05, momentum=0.9, dampening=0.5)


class TensorRate(PlainLoop):
    def prepare(self) -> Any:
        return optim.AdamW([{"params": parameter} for parameter in self.model.parameters()], torch.tensor(0.01))


class FrozenNorm(PlainLoop):
    def prepare(self) -> Any:
        self.model[1:3].eval().requires_grad_(False)
        return optim.Adam(self.model.parameters(), 0.01)


class Unfreezing(FrozenNorm):
    def step(self, x: Any) -> None:
        self.model[1].requires_grad_(len(self.rates) > 5)
        super().step(x)


class Checkpointing(PlainLoop):
    def predict(self, x: Any) -> Any:
        return checkpoint(self.model, x, use_reentrant=False)


class MixedPrecision(PlainLoop):
    def step(self, x: Any) -> None:
        self.optimizer.zero_grad()
        scaler = torch.amp.GradScaler("cpu")
        for part in x.chunk(2):
            with torch.autocast("cpu"):
                loss = self.loss(part)
            scaler.scale(loss).backward()
        scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        scaler.step(self.optimizer)


class Bfloat16(PlainLoop):
    def prepare(self) -> Any:
        return optim.AdamW(self.model.bfloat16().parameters(), 0.01)

    def predict(self, x: Any) -> Any:
        return self.model(x.bfloat16())


class PhysicsInformed(PlainLoop):
    def prepare(self) -> Any:
        return optim.LBFGS(self.model.double().parameters(), 0.05, max_iter=2)

    def predict(self, x: Any) -> Any:
        x = x.double().requires_grad_()
        return torch.autograd.grad(self.model(x).sum(), x, create_graph=True)[0]

    def step(self, x: Any) -> None:
        self.optimizer.step(lambda: self.backward(x))


class SubclassedOptimizer(PlainLoop):
    def prepare(self) -> Any:
        class Subclass(optim.SGD):
            def step(self) -> None:
                super().step()

        return Subclass(super().prepare().param_groups)


class MediumSize(PlainLoop):
    """Has a model large enough that gossip copies it in several parts."""

    def prepare(self) -> Any:
        self.model[4] = nn.Linear(8, 60_000)
        return super().prepare()


class WithOpacus(PlainLoop):
    def prepare(self) -> Any:
        opacus = pytest.importorskip("opacus")
        self.model[1] = nn.LayerNorm(8)
        self.model = opacus.GradSampleModule(self.model)
        settings = {"noise_multiplier": 0.5, "max_grad_norm": 1.0, "expected_batch_size": 8}
        return opacus.optimizers.DPOptimizer(super().prepare(), **settings)


class Lightning(PlainLoop):
    interval = "step"

    def __init__(self) -> None:
        pytest.importorskip("lightning")  # before the seeds are set: its import draws random numbers
        super().__init__()

    def settings(self, callbacks: Any) -> dict[str, Any]:
        return {"max_epochs": EPOCHS}

    def run(self, folder: Path, join_options: dict[str, Any]) -> None:
        lightning = pytest.importorskip("lightning")
        loop = self

        class Module(lightning.LightningModule):
            def training_step(self, x: Any) -> Any:
                return loop.loss(x)

            def configure_optimizers(self) -> Any:
                return [loop.optimizer], [{"scheduler": loop.schedule, "interval": loop.interval}]

        module = Module()
        settings = self.settings(lightning.pytorch.callbacks)
        module.model = self.model
        settings.setdefault("callbacks", []).extend([lightning_callback(**join_options)] if join_options else [])
        lightning.Trainer(
            accelerator="cpu", logger=lightning.pytorch.loggers.CSVLogger(folder), log_every_n_steps=0,
            enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, **settings,
        ).fit(module, self.loader)  # fmt: skip


class LightningWithTwoLimits(Lightning):
    interval = "epoch"

    def settings(self, callbacks: Any) -> dict[str, Any]:
        self.loader = torch.utils.data.DataLoader(X, 8, shuffle=True, generator=torch.Generator().manual_seed(1))
        return {"max_steps": 7, "max_epochs": 1000, "accumulate_grad_batches": 3}


class LightningWithWeightAveraging(Lightning):
    interval = "epoch"

    def settings(self, callbacks: Any) -> dict[str, Any]:
        return {"max_epochs": 5, "callbacks": [callbacks.StochasticWeightAveraging(0.01, 3)]}


class HuggingFace(PlainLoop):
    def run(self, folder: Path, join_options: dict[str, Any]) -> None:
        transformers = pytest.importorskip("transformers")
        callback = trainer_callback(**join_options)
        arguments = transformers.TrainingArguments(
            str(folder), num_train_epochs=EPOCHS, report_to=[], save_strategy="no", use_cpu=True, disable_tqdm=True
        )
        trainer = transformers.Trainer(
            self.model, arguments, train_dataset=[{"input": x} for x in X],
            callbacks=[callback] if join_options else [], optimizers=(self.optimizer, self.schedule),
        )  # fmt: skip
        trainer.compute_loss = lambda model, batch, **_: self.loss(batch["input"])
        trainer.train()


def with_subclasses(loop_class: type) -> list[type]:
    return [loop_class, *(subclass for child in loop_class.__subclasses__() for subclass in with_subclasses(child))]


@pytest.mark.parametrize("loop_class", with_subclasses(PlainLoop))
def test_single_member_swarm_matches_plain_training(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: Any, loop_class: Any
) -> None:
    """The state must be equal bit for bit, and there must be no new warning."""
    monkeypatch.setattr("gossip.torch.privacy.secret_noise.secret_generator", lambda device: torch.default_generator)
    states = []
    messages = []
    for join_options in {}, {"listen": LISTEN, "folder": tmp_path / "run"}:
        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            loop = loop_class()
            loop.run(tmp_path, join_options)
        states.append(loop.state())
        messages.append({str(warning.message) for warning in caught if issubclass(warning.category, UserWarning)})
    assert [name for name, value in states[0].items() if value != states[1][name]] == []
    expected = 1 if loop_class is WithOpacus else 0  # Opacus adds a notice
    output = capsys.readouterr().err
    notices = output.count("gossip:") - output.count("gossip: others join with")
    assert messages[1] <= messages[0] and notices == expected


class Detector(PlainLoop):
    """Imitates an object detection model, from which a loss can be computed only in training mode."""

    def predict(self, x: Any) -> Any:
        return self.model(x) if self.model.training else "boxes"


@pytest.mark.parametrize("loop_class", [FrozenNorm, PhysicsInformed, Detector])
def test_loss_callback_has_no_side_effects(tmp_path: Path, loop_class: Any) -> None:
    first, loop = loop_class(), loop_class()
    loop.backward(X)
    before = loop.state()
    with join(first.model, first.optimizer, steps=100, listen=LISTEN, folder=tmp_path / "a") as swarm:
        options = {"listen": LISTEN, "folder": tmp_path / "b", "loss": lambda: loop.loss(X)}
        newcomer = join(loop.model, loop.optimizer, swarm.ticket, **options)
        after = loop.state()  # before its block, which gives it seeds of its own
        newcomer.__exit__(None, None, None)
    assert len(loop.rates) > 1, "the loss was called"
    assert all(before[name] == after[name] for name in ("modes", "gradients", "random"))
    assert before["values"]["1.num_batches_tracked"] == after["values"]["1.num_batches_tracked"]


@pytest.mark.parametrize("has_loss", [False, True])
def test_downloads_do_not_round_frozen_statistics(tmp_path: Path, has_loss: bool) -> None:
    first = FrozenNorm()
    other = FrozenNorm()
    variances = torch.logspace(-3, 2, 8)
    for loop in first, other:
        loop.model[1].running_var.copy_(variances)
    loss = (lambda: other.loss(X)) if has_loss else None
    with (
        join(first.model, first.optimizer, steps=100, listen=LISTEN, folder=tmp_path / "a") as swarm,
        join(other.model, other.optimizer, swarm.ticket, listen=LISTEN, folder=tmp_path / "b", loss=loss) as joined,
        joined.mean(),
    ):
        assert torch.allclose(other.model[1].running_var, variances, rtol=0.01)


def test_join_reports_invalid_optimizer_lazy_model_and_failing_loss(tmp_path: Path) -> None:
    first = PlainLoop()
    loop = PlainLoop()
    join_options = {"steps": 100, "listen": LISTEN, "folder": tmp_path / "b"}
    with pytest.raises(SpecError, match="steps of a Sequential cannot be counted"):
        join(loop.model, loop.model, **join_options)
    with pytest.raises(SpecError, match="lazy layers"):
        lazy = nn.LazyLinear(2)
        join(lazy, optim.SGD(lazy.parameters()), **join_options)
    with (
        join(first.model, first.optimizer, steps=100, listen=LISTEN, folder=tmp_path / "a") as swarm,
        pytest.raises(SpecError, match="loss= has raised TypeError"),
    ):
        join(loop.model, loop.optimizer, swarm.ticket, loss=loop.loss, **join_options)


def test_learning_rate_tensor_shared_by_groups_is_scaled_once() -> None:
    weights = [nn.Parameter(torch.zeros(())) for _ in range(3)]
    rate = torch.tensor(0.5)
    optimizer = optim.SGD([{"params": weight} for weight in weights], rate)
    ScaledRate(optimizer, lambda: 4.0)
    sum(weights).backward()
    optimizer.step()
    assert [weight.item() for weight in weights] == [-2.0] * 3
    assert rate == 0.5 and all(group["lr"] is rate for group in optimizer.param_groups)


@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_chained_schedule_follows_the_swarm_and_stays_at_its_end() -> None:
    plain = PlainLoop().schedule
    member = PlainLoop().schedule
    for _ in range(STEPS // 2):
        plain.step()
    advance_schedule(member, 0.5, STEPS)
    assert member.get_last_lr() == plain.get_last_lr()
    for _ in range(4):
        advance_schedule(member, 1.0, STEPS)
        member.step()
    assert member.get_last_lr() == [0.0]
