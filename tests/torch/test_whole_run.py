"""Tests that a member trains until the swarm's run ends, even with a small dataset or after a restart."""

import copy
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.torch import hooks  # noqa: E402
from tests.torch.lockstep import count_steps  # noqa: E402
from tests.torch.small_loop import LISTEN, X, distance, join, network, step, step_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]
nn = torch.nn
optim = torch.optim


def checkpoint(swarm: Any) -> Any:
    swarm._flush_step_count()
    return copy.deepcopy((swarm.model.state_dict(), swarm.optimizer.state_dict()))


def resume(states: Any, folder: Path, ticket: str = "", **options: Any) -> Any:
    model = network(9)
    optimizer = optim.AdamW(model.parameters())
    model.load_state_dict(states[0])
    optimizer.load_state_dict(states[1])
    return join(model, folder, ticket, optimizer, **options)


def test_optimizers_state_dict_restores_the_progress_and_has_no_secrets(tmp_path: Path) -> None:
    with join(network(), tmp_path / "a", steps=100) as swarm:
        step(swarm.model, swarm.optimizer, 40)
        states = checkpoint(swarm)
        member = swarm.saved()
    assert not any(key in str(states) for key in (member.node_key, member.owner_key, member.swarm.key))
    # Each case is (run folder, options of `join`, expected progress). Folder "a" resumes the old swarm, and the other
    # folders start new swarms. `fresh` discards the saved progress, and a longer run continues at its step.
    cases = ("a", {}, 0.4), ("b", {}, 0.4), ("c", {"fresh": True}, 0), ("d", {"steps": 200}, 0.2)
    for name, options, progress in cases:
        with resume(states, tmp_path / name, **{"steps": 100} | options) as rejoined:
            assert rejoined.progress == pytest.approx(progress, abs=0.02), name


def test_swarm_adopts_newer_checkpoint_even_if_its_member_rejoins_last(tmp_path: Path) -> None:
    with join(network(), tmp_path / "a", steps=20_000) as first:
        with join(network(), tmp_path / "b", first.ticket) as peer:
            old = checkpoint(peer)
        for _ in range(12_000):
            first.step()
        new = network(5).state_dict(), checkpoint(first)[1]
    with resume(old, tmp_path / "b", first.ticket) as older_member:
        for _ in range(2_000):
            older_member.step()
        older_member._flush_step_count()
        with resume(new, tmp_path / "a", steps=20_000) as newer_member:
            older_member.optimizer.param_groups[0]["lr"] = 0.0
            step_until(
                lambda: older_member.progress > 0.55 and distance(older_member.model, newer_member.model) < 0.2,
                older_member,
            )
            newer_member.catch_up(1.0)
            assert distance(newer_member.model, network(5)) < 0.2


class Regression(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = network()

    def forward(self, x: Any, labels: Any = None) -> Any:
        return self.net(x) if labels is None else {"loss": (self.net(x) - labels).square().mean()}


def train_hugging_face(folder: Path, join_options: Any, on_step: Any, resumes: bool = False, **options: Any) -> Any:
    """Train for two epochs of four steps with a linear schedule. `on_step` gets the swarm and the relative rate."""
    transformers = pytest.importorskip("transformers")
    callback = hooks.trainer_callback(has_own_data=True, listen=LISTEN, folder=folder / "run", **join_options)

    class Watch(transformers.TrainerCallback):
        def on_step_begin(self, *_: Any, optimizer: Any, **__: Any) -> None:
            on_step(callback.swarm, optimizer.param_groups[0]["lr"] / 0.01)

    arguments = transformers.TrainingArguments(
        str(folder), num_train_epochs=2, per_device_train_batch_size=4, learning_rate=0.01, save_strategy="epoch",
        report_to=[], use_cpu=True, disable_tqdm=True, **options,
    )  # fmt: skip
    data = [{"x": x, "labels": x[:1]} for x in X]
    trainer = transformers.Trainer(Regression(), arguments, None, data, data, callbacks=[callback, Watch()])
    try:
        trainer.train(resume_from_checkpoint=resumes)
    finally:
        callback._leave(KeyboardInterrupt)
    return trainer.model.net


def train_lightning(folder: Path, join_options: Any, on_step: Any, resumes: bool = False, **options: Any) -> Any:
    """Train like `train_hugging_face`, but with Lightning."""
    lightning = pytest.importorskip("lightning")
    callback = hooks.lightning_callback(has_own_data=True, listen=LISTEN, folder=folder / "run", **join_options)

    class Module(Regression, lightning.LightningModule):
        def training_step(self, x: Any) -> Any:
            on_step(callback.swarm, self.optimizers().param_groups[0]["lr"] / 0.01)
            return self(x, x[:, :1])

        def configure_optimizers(self) -> Any:
            optimizer = optim.AdamW(self.parameters(), 0.01)
            schedule = optim.lr_scheduler.LinearLR(optimizer, 1, 0, 8)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu", max_epochs=2, callbacks=[callback], logger=False, default_root_dir=folder,
        enable_progress_bar=False, enable_model_summary=False, **options,
    )  # fmt: skip
    saved = next(folder.rglob("*.ckpt")) if resumes else None
    module = Module()
    trainer.fit(module, torch.utils.data.DataLoader(X, 4, shuffle=True), ckpt_path=saved)
    assert trainer.max_epochs == 2
    return module.net


@pytest.mark.soak_except("train_lightning")
@pytest.mark.parametrize("train", [train_hugging_face, train_lightning])
def test_trainer_with_little_data_trains_to_the_end_across_a_restart(tmp_path: Path, train: Any) -> None:
    rates = []

    def on_step(swarm: Any, rate: float) -> None:
        count_steps(swarm)
        rates.append(rate)
        if len(rates) == 25:
            raise OSError("power cut")

    with pytest.raises(OSError, match="power cut"):
        train(tmp_path, {"steps": 40}, on_step)
    train(tmp_path, {"steps": 40}, on_step, resumes=True)
    assert rates == pytest.approx([1 - number / 40 for number in (*range(25), *range(24, 40))], abs=0.2)


def train_with_plain_peer(folder: Path, train: Any, **options: Any) -> float:
    """Run a trainer for eight steps with a peer that uses a plain loop, and return their final models' distance.

    The peer makes most of its steps after the trainer has made its last step.
    """
    peer = join(Regression(), folder / "other", steps=100)
    rates = []
    may_finish = threading.Event()
    peer.optimizer.param_groups[0]["lr"] = 0.03
    step(peer.model, peer.optimizer)
    peer._flush_step_count()

    def on_step(swarm: Any, rate: float) -> None:
        rates.append(rate)
        if len(rates) == 8:
            may_finish.set()

    def finish() -> None:
        with peer:
            may_finish.wait(60)
            step_until(lambda: peer.is_over, peer)

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(finish)
        model = train(folder, {"ticket": peer.ticket}, on_step, **options)
        future.result()
    assert len(rates) == 8
    return distance(model, peer.model.net)


@pytest.mark.soak_except("train_lightning")
@pytest.mark.parametrize("train", [train_hugging_face, train_lightning])
def test_trainer_waits_for_the_final_model_after_max_steps(tmp_path: Path, train: Any) -> None:
    assert train_with_plain_peer(tmp_path, train, max_steps=8) < 0.02


def test_leaving_early_prints_notice(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with join(network(), tmp_path / "a") as first, join(network(), tmp_path / "b", first.ticket):
        pass
    assert "without the final model" in capsys.readouterr().err
