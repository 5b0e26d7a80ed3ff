"""Tests that members with different validation data get one score, and that their trainers decide alike."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

import gossip.torch  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.torch.hooks import lightning_callback, trainer_callback  # noqa: E402
from tests.torch.lockstep import wait_until  # noqa: E402
from tests.torch.small_loop import LISTEN, X, join, network, step  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]
HELD_OUT = 16, 48  # the validation samples of two members
STEPS = 20_000  # far more than early stopping allows


def test_score_pools_latest_values_by_samples(tmp_path: Path) -> None:
    with join(network(), tmp_path / "a") as first:
        assert first.score(1.0, 10) == 1.0
        with join(network(), tmp_path / "b", first.ticket) as second:
            wait_until(lambda: second.score(torch.tensor(3.0), 30) == 2.5 == first.score(1.0, 10))
            assert first.score(7.0, 10, name="accuracy") == 7.0
            assert first.score(float("inf"), 10) == float("inf") and second.score(3.0, 30) == 2.5
            for value, samples in ((1.0, 0), (1.0, 2.5), ("1", 5), (torch.ones(2), 5), (lambda: None, 5)):
                with pytest.raises(SpecError, match="expected"):
                    first.score(value, samples)


def test_agreed_schedulers_lower_the_rate_together_whatever_their_speeds(tmp_path: Path) -> None:
    with join(network(), tmp_path / "a") as fast, join(network(), tmp_path / "b", fast.ticket) as slow:
        plateaus = [torch.optim.lr_scheduler.ReduceLROnPlateau(swarm.optimizer, patience=2) for swarm in (fast, slow)]
        fast.agree_on(plateaus[0])
        slow.agree_on(plateaus[1])
        plateaus[1].step(1.0)
        wait_until(lambda: any(status.metrics for status in fast._node.call(peer_statuses)))
        for _ in range(20):
            plateaus[0].step(1.0)
        assert plateaus[0].get_last_lr() == [1e-3]
        wait_until(lambda: plateaus[1].step(1.0) or plateaus[1].get_last_lr() != [1e-3])
        wait_until(lambda: plateaus[0].step(1.0) or plateaus[0].get_last_lr() != [1e-3])
        assert plateaus[0].get_last_lr() == plateaus[1].get_last_lr() == [pytest.approx(1e-4)]
        with pytest.raises(SpecError, match="expected a ReduceLROnPlateau"):
            fast.agree_on(torch.optim.lr_scheduler.StepLR(fast.optimizer, 1))
    with pytest.warns(UserWarning, match="covers only this member's samples"):
        assert fast.score(lambda: 2.0, 10) == 2.0


def peer_statuses(engine: Any) -> list[Any]:
    return [member.status for member in engine.node.membership.alive()]


def test_last_score_is_of_the_common_model_on_all_members(tmp_path: Path) -> None:
    def member(swarm: Any, rows: Any) -> float:
        with swarm:
            while not swarm.is_over:
                step(swarm.model, swarm.optimizer)
                time.sleep(0.005)
            score = swarm.score(lambda: swarm.model(rows).square().mean(), len(rows))
        gossip.torch.save(swarm.folder.parent / f"{len(rows)}.pt", swarm)
        return float(score)

    first = join(network(), tmp_path / "a", steps=200)
    second = join(network(), tmp_path / "b", first.ticket, steps=200)
    with ThreadPoolExecutor(2) as pool:
        scores = list(pool.map(member, (first, second), (X[:4], X[4:])))
    assert scores[0] == scores[1] == pytest.approx(first.model(X).square().mean().item())
    assert torch.equal(first.model(X), second.model(X))
    assert first.digest and first.digest == second.digest == torch.load(tmp_path / "4.pt")["model_digest"]


def scripted_loss(member: int, swarm: Any) -> float:
    """The first member's loss rises from the start, but the pooled loss falls until 300 steps are made.

    Before the second member has reported, the first one's is lower than the pooled loss will ever be.
    """
    fall = 1.0 if swarm is None else min(swarm.progress * STEPS, 300) / 300
    return 1 + fall if member == 0 else 7 / 3 - fall


def run_pair(train: Callable[[int, Any, Callable[[], None]], Any], make_callback: Any, folder: Path) -> list[Any]:
    """Run `train(member, callback, before_step)` twice. Both stop together once the pooled loss has stopped falling."""
    options = {"listen": LISTEN, "has_own_data": True, "steps": STEPS}
    callbacks = [make_callback(folder=folder / "a", **options)]
    start = Barrier(2)
    swarms: dict[int, Any] = {}
    first_steps = 0  # those of the first member, before the second one's last step

    def before_step(member: int) -> None:
        nonlocal first_steps
        if member not in swarms:
            swarms[member] = callbacks[member].swarm
            wait_until(lambda: swarms[member].members == 2)
            start.wait(60)
        time.sleep(0.005 + 0.01 * member)
        if member == 1:  # if it went on while the first one stalls, it would pool its loss with an outdated, lower one
            wait_until(lambda: swarms[0]._trainer.steps > first_steps or swarms[1].is_over)
            first_steps = swarms[0]._trainer.steps

    with ThreadPoolExecutor(2) as pool:
        runs = [pool.submit(train, 0, callbacks[0], lambda: before_step(0))]
        wait_until(lambda: swarms or runs[0].done())
        callbacks.append(make_callback(swarms[0].ticket, folder=folder / "b", **options))
        runs.append(pool.submit(train, 1, callbacks[1], lambda: before_step(1)))
        results = [run.result() for run in runs]
    assert swarms[0].digest and swarms[0].digest == swarms[1].digest
    assert 300 < sum(swarm._trainer.steps for swarm in swarms.values()) < STEPS / 4
    return results


@pytest.mark.filterwarnings("ignore:ModelCheckpoint has scored")
def test_lightning_members_lower_their_rates_and_stop_together(tmp_path: Path) -> None:
    lightning = pytest.importorskip("lightning")

    def train(member: int, callback: Any, before_step: Callable[[], None]) -> float:
        class Module(lightning.LightningModule):
            def __init__(self) -> None:
                super().__init__()
                self.network = network()

            def training_step(self, batch: Any, number: int) -> Any:
                before_step()
                return self.network(batch).square().mean()

            def validation_step(self, batch: Any, number: int) -> None:
                self.log("loss", scripted_loss(member, callback.swarm))

            def configure_optimizers(self) -> Any:
                optimizer = torch.optim.SGD(self.parameters(), 0.01)
                plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=3, min_lr=0.001)
                return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "loss"}}

        stopping = lightning.pytorch.callbacks.EarlyStopping("loss", patience=8)
        best = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path / f"out{member}", monitor="loss")
        trainer = lightning.Trainer(
            accelerator="cpu", callbacks=[callback, stopping, best],
            logger=False, enable_progress_bar=False, enable_model_summary=False,
            num_sanity_val_steps=0, max_epochs=-1,
        )  # fmt: skip
        loader = torch.utils.data.DataLoader
        trainer.fit(Module(), loader(X), loader(torch.zeros(HELD_OUT[member], 8), 64))
        assert best.best_model_score == pytest.approx(1.5, abs=0.1), "the pooled loss, with a slightly older part"
        return float(trainer.optimizers[0].param_groups[0]["lr"])

    assert run_pair(train, lightning_callback, tmp_path) == [pytest.approx(0.001)] * 2


@pytest.mark.soak
def test_hugging_face_members_lower_their_rates_and_stop_together(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.network = network()

        def forward(self, x: Any, labels: Any = None) -> Any:
            return {"loss": self.network(x).square().mean(), "logits": x}

    def train(member: int, callback: Any, before_step: Callable[[], None]) -> float:
        arguments = transformers.TrainingArguments(
            output_dir=str(tmp_path / f"out{member}"), max_steps=STEPS, learning_rate=0.01, report_to=[], use_cpu=True,
            disable_tqdm=True, eval_strategy="steps", eval_steps=16, save_strategy="best", save_total_limit=1,
            metric_for_best_model="scripted", greater_is_better=False, lr_scheduler_type="reduce_lr_on_plateau",
            lr_scheduler_kwargs={"patience": 3, "min_lr": 0.001},
        )  # fmt: skip
        pacer = transformers.TrainerCallback()
        pacer.on_step_begin = lambda *_, **__: before_step()
        data = [{"x": x, "labels": x[:1]} for x in X]
        trainer = transformers.Trainer(
            Model(), arguments, train_dataset=data, eval_dataset=data * (HELD_OUT[member] // len(data)),
            callbacks=[callback, transformers.EarlyStoppingCallback(8), pacer],
            compute_metrics=lambda _: {"scripted": scripted_loss(member, callback.swarm)},
        )  # fmt: skip
        trainer.train()
        assert trainer.state.best_metric == pytest.approx(1.5, abs=0.1), "the pooled loss, with a slightly older part"
        return float(trainer.optimizer.param_groups[0]["lr"])

    assert run_pair(train, trainer_callback, tmp_path) == [pytest.approx(0.001)] * 2
