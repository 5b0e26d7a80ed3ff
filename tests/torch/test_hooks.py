"""Tests the integration with Hugging Face's Trainer, Accelerate and Lightning. Skipped where these are missing."""

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip import open_run  # noqa: E402
from gossip.errors import GossipError  # noqa: E402
from gossip.torch import hooks, join  # noqa: E402
from gossip.torch.optim.schedules import advance_schedule  # noqa: E402
from tests.torch.fork_server import CHECKOUT, ForkServer, Process  # noqa: E402
from tests.torch.lockstep import OVERSHOOT_MAX, count_steps, is_shared_run, keep_pace, no_peer, wait_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]
X = torch.rand(256, 4, generator=torch.Generator().manual_seed(1))
Y = X.sum(1, keepdim=True)


class Sum(torch.nn.Module):
    """A model that learns to add its inputs. It returns its loss, as Trainer expects."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def forward(self, x: Any, labels: Any = None) -> Any:
        logits = self.layer(x)
        return {"loss": ((logits - labels) ** 2).mean(), "logits": logits}


def has_converged(model: Any) -> bool:
    with torch.no_grad():
        return float(((model(X, Y)["logits"] - Y) ** 2).mean()) < 0.01


def before_each_step(action: Callable[[], None]) -> Any:
    """Return a callback for Hugging Face's Trainer."""
    callback = pytest.importorskip("transformers").TrainerCallback()
    callback.on_step_begin = lambda *_, **__: action()
    return callback


def test_trainer_stops_and_decays_rate_with_swarm(tmp_path: Path) -> None:
    """The swarm's run has 200 steps, although the trainer has planned 5,000."""
    transformers = pytest.importorskip("transformers")
    callback = hooks.trainer_callback(steps=200, listen="tcp://127.0.0.1:0", folder=tmp_path / "run")
    arguments = transformers.TrainingArguments(
        output_dir=str(tmp_path / "out"), max_steps=5_000, learning_rate=0.05, report_to=[], save_strategy="no",
        per_device_train_batch_size=16, use_cpu=True, disable_tqdm=True, lr_scheduler_type="linear",
        eval_strategy="steps", eval_steps=120,
    )  # fmt: skip
    data = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
    callbacks = [callback, before_each_step(lambda: keep_pace(callback.swarm, no_peer))]
    trainer = transformers.Trainer(Sum(), arguments, train_dataset=data, eval_dataset=data, callbacks=callbacks)
    trainer.train()
    run = open_run(tmp_path / "run")  # the trainer itself would first log its loss at step 500
    assert run.loss == [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry][-1]
    assert len(run.curves()) >= 2 and run.nodes[0]["loss"] is not None
    assert 200 <= trainer.state.global_step <= 200 + OVERSHOOT_MAX and has_converged(trainer.model)
    assert trainer.lr_scheduler.get_last_lr()[0] < 0.002


def test_advance_schedule_moves_forward_to_swarm_progress() -> None:
    """A schedule never moves back. ReduceLROnPlateau counts no steps, and is left alone."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=1.0)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 100)
    advance_schedule(schedule, 0.4, 100)
    advance_schedule(schedule, 0.2, 100)
    assert schedule.get_last_lr() == [0.6]
    advance_schedule(torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer), 0.5, 100)


@pytest.mark.soak
def test_join_accepts_objects_prepared_by_accelerate(tmp_path: Path) -> None:
    accelerate = pytest.importorskip("accelerate")
    accelerator = accelerate.Accelerator(cpu=True)
    model = Sum()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.05))
    with join(model, optimizer, steps=300, listen="tcp://127.0.0.1:0", folder=tmp_path / "run") as swarm:
        while not swarm.is_over:
            accelerator.backward(model(X, Y)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    assert has_converged(model)


def test_lightning_stops_and_decays_rate_with_swarm(tmp_path: Path) -> None:
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = Sum()

        def training_step(self, batch: Any, number: int) -> Any:
            keep_pace(callback.swarm, no_peer)
            return self.model(*batch)["loss"]

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
            schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / 5_000))
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    module = Module()
    callback = hooks.lightning_callback(steps=400, listen="tcp://127.0.0.1:0", folder=tmp_path / "run")
    trainer = lightning.Trainer(
        max_steps=5_000, accelerator="cpu", callbacks=[callback], logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False, default_root_dir=tmp_path,
    )  # fmt: skip
    data = torch.utils.data.TensorDataset(X, Y)
    trainer.fit(module, torch.utils.data.DataLoader(data, batch_size=16))
    assert 400 <= trainer.global_step <= 400 + OVERSHOOT_MAX and has_converged(module.model)
    assert trainer.lr_scheduler_configs[0].scheduler.get_last_lr()[0] < 0.002, "the schedule ends with the run"


# A script that trains with Trainer. After its first step, it prints the ticket and waits for a line of input. At the
# end it prints [sample indices, learning rates, final weights, best checkpoint's weights, step count].
# Its arguments are the member's name, a ticket ("" starts a swarm), and "best" to load the best checkpoint at the end.
TRAINER = """
import json, os, sys, torch, transformers
from gossip.torch.hooks import trainer_callback
from tests.torch.lockstep import keep_pace
name, ticket, best = sys.argv[1:4]
seen, rates = [], []

class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 512
    def __getitem__(self, number):
        seen.append(number)
        x = torch.randn(8, generator=torch.Generator().manual_seed(number))
        return {"x": x, "labels": x.sum()}

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)
    def forward(self, x, labels=None):
        logits = self.layer(x).squeeze(-1)
        return {"loss": (logits - labels).pow(2).mean(), "logits": logits}

class Watch(transformers.TrainerCallback):
    def on_step_begin(self, *_, **__):
        keep_pace(hook.swarm)
    def on_step_end(self, args, state, control, **kwargs):
        rates.append(kwargs["lr_scheduler"].get_last_lr()[0])
        if state.global_step == 1 and state.is_world_process_zero:
            print(json.dumps(hook.swarm.ticket if hook.swarm else ""), flush=True)
            sys.stdin.readline()

hook = trainer_callback(ticket, evaluates_mean=bool(best), scaling="none", listen="tcp://127.0.0.1:0", folder=name)
evaluation = dict(eval_strategy="steps", save_strategy="steps", eval_steps=10, save_steps=10, learning_rate=0.05,
                  load_best_model_at_end=True, metric_for_best_model="loss") if best else dict(save_strategy="no")
arguments = transformers.TrainingArguments(
    name + ".out", per_device_train_batch_size=8, num_train_epochs=int(os.environ.get("EPOCHS", 2)),
    report_to="none", use_cpu=True, disable_tqdm=True,
    ddp_backend="gloo" if "RANK" in os.environ else None, **evaluation)
dataset = Data()
trainer = transformers.Trainer(Model(), arguments, train_dataset=dataset, eval_dataset=[dataset[n] for n in range(64)],
                               callbacks=[hook, Watch()])
seen.clear()
trainer.train()
weights = [round(float(value), 5) for part in trainer.model.parameters() for value in part.flatten()]
best_path = trainer.state.best_model_checkpoint
best_weights = []
if best_path:
    from safetensors.torch import load_file
    parts = load_file(best_path + "/model.safetensors").values()
    best_weights = [round(float(value), 5) for part in parts for value in part.flatten()]
print(json.dumps([seen, rates, sorted(weights), sorted(best_weights), trainer.state.global_step]), flush=True)
"""


def first_pass(seen: list[int]) -> list[int]:
    """Return most of a member's first pass, whose length depends on the keys. Much of the next pass repeats it."""
    first_repeat = next(position for position, index in enumerate(seen) if index in seen[:position])
    assert first_repeat > 60
    return seen[: first_repeat - 30]


def test_two_trainers_share_the_work(forks: ForkServer, tmp_path: Path) -> None:
    """Both trainers shuffle in the same order and plan 128 steps, which they must split between them."""
    pytest.importorskip("transformers")
    first = forks.start(TRAINER, tmp_path, "first", "", "")
    other = forks.start(TRAINER, tmp_path, "other", first.read_json(), "")
    other.read_json()
    first.resume()
    other.resume()
    seen, rates, weights, _, steps = first.read_json()
    second_seen, second_rates, second_weights, _, second_steps = other.read_json()
    assert not set(first_pass(second_seen)[8:]) & set(first_pass(seen)[170:]), "each has its own part"
    assert rates[-1] < 0.05 * rates[0] and second_rates[-1] < 0.05 * rates[0], "the schedule ends with the run"
    assert is_shared_run(steps + second_steps, 128), "without sharing the work, they would make 256 steps"
    assert weights == pytest.approx(second_weights, abs=0.01), "they end with the members' mean"


@pytest.mark.soak
def test_load_best_model_at_end_is_not_overwritten(forks: ForkServer, tmp_path: Path) -> None:
    """Trainer loads the best checkpoint last. With `evaluates_mean`, that is an earlier mean of the members."""
    pytest.importorskip("transformers")
    first = forks.start(TRAINER, tmp_path, "first", "", "best", EPOCHS="1")
    other = forks.start(TRAINER, tmp_path, "other", first.read_json(), "best", EPOCHS="1")
    other.read_json()
    first.resume()
    other.resume()
    for member in first, other:
        _, _, weights, best_weights, _ = member.read_json()
        assert best_weights and weights == best_weights


def test_ranks_of_a_trainer_are_one_member(forks: ForkServer, tmp_path: Path) -> None:
    """torchrun starts one process for each GPU. They must join once, and all get the peers' updates."""
    pytest.importorskip("transformers")
    environment = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "WORLD_SIZE": "2",
        "LOCAL_WORLD_SIZE": "2",
    }
    ranks = [
        forks.start(TRAINER, tmp_path, "ranks", "", "", **environment, EPOCHS="5", RANK=str(rank), LOCAL_RANK=str(rank))
        for rank in range(2)
    ]
    other = forks.start(TRAINER, tmp_path, "other", ranks[0].read_json(), "", EPOCHS="5")
    other.read_json()
    for member in (ranks[0], other):
        member.resume()
    ranks[1].resume()
    (seen, _, weights, _, steps) = ranks[0].read_json()
    (second_seen, _, second_weights, _, second_steps) = ranks[1].read_json()
    peer_seen, _, peer_weights, _, peer_steps = other.read_json()
    assert steps == second_steps and weights == second_weights, "both ranks have the same model"
    assert not set(seen[16:48]) & set(second_seen[16:48]), "the ranks split the member's shard"
    assert not set(first_pass(peer_seen)[8:]) & set(first_pass(seen)[80:]), "the members split the data"
    assert weights == pytest.approx(peer_weights, abs=0.01)
    assert is_shared_run(steps + peer_steps, 160), "one step of both ranks counts once; 160 are planned"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("is_made_anew", [False, True])
def test_interrupted_trainer_leaves_swarm_and_can_restart(tmp_path: Path, is_made_anew: bool) -> None:
    """Trainer does not report Ctrl-C to its callbacks, but a notebook cell must be able to run again."""
    transformers = pytest.importorskip("transformers")

    class StopButton(transformers.TrainerCallback):  # type: ignore[misc]
        is_pressed = False

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 5 and not self.is_pressed:
                self.is_pressed = True
                raise KeyboardInterrupt

    callback = hooks.trainer_callback(listen="tcp://127.0.0.1:0", folder=tmp_path / "run")
    arguments = transformers.TrainingArguments(
        output_dir=str(tmp_path / "out"), max_steps=20, report_to=[], save_strategy="no", use_cpu=True,
        disable_tqdm=True,
    )  # fmt: skip
    data = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
    trainer = transformers.Trainer(Sum(), arguments, train_dataset=data, callbacks=[callback, StopButton()])
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    if is_made_anew:
        callback = hooks.trainer_callback(listen="tcp://127.0.0.1:0", folder=tmp_path / "run")
        trainer = transformers.Trainer(Sum(), arguments, train_dataset=data, callbacks=[callback])
    else:
        wait_until(lambda: callback.swarm is None)
    trainer.train()
    assert not (tmp_path / "run" / "earlier-1").exists()
    assert callback.swarm is None and trainer.state.global_step >= 10


def lightning_module(lightning: Any, schedule: Any, interval: str) -> Any:
    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = Sum()
            self.seen = []

        def training_step(self, batch: Any, number: int) -> Any:
            self.seen += batch[0][:, 0].tolist()
            return self.model(*batch)["loss"]

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
            return [optimizer], [{"scheduler": schedule(optimizer), "interval": interval}]

    return Module()


def fit(lightning: Any, module: Any, folder: Path, callbacks: list[Any], **trainer_options: Any) -> Any:
    trainer = lightning.Trainer(
        accelerator="cpu", callbacks=callbacks, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False, default_root_dir=folder, **trainer_options,
    )  # fmt: skip
    data = torch.utils.data.TensorDataset(X, Y)
    trainer.fit(module, torch.utils.data.DataLoader(data, batch_size=16, shuffle=True))
    return trainer


def test_lightning_without_epoch_limit_needs_steps(tmp_path: Path) -> None:
    """With max_epochs=-1 only the swarm ends the run, so the callback must be given its length."""
    lightning = pytest.importorskip("lightning")
    options: dict[str, Any] = {"listen": "tcp://127.0.0.1:0", "folder": tmp_path / "run"}
    module = lightning_module(lightning, lambda o: torch.optim.lr_scheduler.LinearLR(o, 1.0, 0.0, 100), "step")
    with pytest.raises(GossipError, match="no last step: give the callback the number of steps"):
        fit(lightning, module, tmp_path, [hooks.lightning_callback(**options)], max_epochs=-1)
    callback = hooks.lightning_callback(steps=100, **options)
    module.on_train_batch_start = lambda *_: keep_pace(callback.swarm, no_peer)
    trainer = fit(lightning, module, tmp_path, [callback], max_epochs=-1)
    assert 100 <= trainer.global_step <= 100 + OVERSHOOT_MAX
    assert trainer.lr_scheduler_configs[0].scheduler.get_last_lr()[0] < 0.001


@pytest.mark.soak
@pytest.mark.parametrize("interval", ["step", "epoch"])
def test_lightning_schedule_ends_with_shared_run(tmp_path: Path, interval: str) -> None:
    """The trainer makes only some of the run's steps. OneCycleLR raises an error if stepped beyond its end."""
    lightning = pytest.importorskip("lightning")
    length = 160 if interval == "step" else 10

    def schedule(optimizer: Any) -> Any:
        return torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.05, total_steps=length)

    other = Sum()
    wrapper = torch.nn.ModuleDict({"model": other})  # gives the parameters the same names as in the LightningModule
    optimizer = torch.optim.AdamW(other.parameters(), lr=0.05)
    swarm = join(wrapper, optimizer, steps=160, scaling="none", listen="tcp://127.0.0.1:0", folder=tmp_path / "other")
    head_start = 32

    def step() -> None:
        other(X, Y)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()

    def train() -> None:
        with swarm:
            while not swarm.is_over:
                keep_pace(swarm, lambda steps: steps - head_start)
                step()

    for _ in range(head_start):
        step()
    count_steps(swarm)
    module = lightning_module(lightning, schedule, interval)
    callback = hooks.lightning_callback(swarm.ticket, listen="tcp://127.0.0.1:0", folder=tmp_path / "run")
    module.on_train_batch_start = lambda *_: keep_pace(callback.swarm, lambda steps: steps + head_start)
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(train)
        trainer = fit(lightning, module, tmp_path, [callback], max_epochs=10)
        training.result()
    assert trainer.global_step <= (160 - head_start) / 2 + OVERSHOOT_MAX
    assert len(set(module.seen[:256])) < 256, "the trainer repeats its shard"
    assert trainer.lr_scheduler_configs[0].scheduler.get_last_lr()[0] < 0.005
    with torch.no_grad():
        assert torch.allclose(other(X, Y)["logits"], module.model(X, Y)["logits"], atol=0.05)


def test_lightning_validates_and_logs_the_swarms_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Validation uses the members' mean, and training then continues from the local model."""
    monkeypatch.setattr("gossip.loop.member.FIRST_STEP_S", 0.0)  # the peer never makes a step
    lightning = pytest.importorskip("lightning")
    from lightning.pytorch.loggers import CSVLogger

    other = torch.nn.ModuleDict({"model": Sum()})
    optimizer = torch.optim.SGD(other.parameters(), lr=0.0)
    swarm = join(other, optimizer, steps=100_000, listen="tcp://127.0.0.1:0", folder=tmp_path / "other")
    module = lightning_module(lightning, lambda o: torch.optim.lr_scheduler.ConstantLR(o), "step")
    seen: dict[str, Any] = {}

    def record_weights(when: str) -> None:
        seen.setdefault(when, module.model.layer.weight.detach().clone())

    module.validation_step = lambda *_: (record_weights("validated"), module.log("val_loss", 0.25))[0]

    class Watch(lightning.pytorch.Callback):  # type: ignore[misc]
        def on_train_batch_start(self, *_: Any) -> None:
            if "validated" in seen:
                record_weights("trains on")

    options: dict[str, Any] = {"listen": "tcp://127.0.0.1:0", "folder": tmp_path / "run"}
    hook = hooks.lightning_callback(swarm.ticket, evaluates_mean=True, **options)
    trainer = lightning.Trainer(
        accelerator="cpu", callbacks=[hook, Watch()], logger=CSVLogger(tmp_path, "log", "1"), max_epochs=4,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, log_every_n_steps=5,
        num_sanity_val_steps=0,
    )  # fmt: skip
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), batch_size=16)
    trainer.fit(module, loader, loader)
    swarm.__exit__(None, None, None)
    assert not torch.equal(seen["trains on"], seen["validated"])
    assert [point["loss"] for point in open_run(tmp_path / "run").curves()][:2] == [0.25, 0.25]
    assert "swarm/members" in (tmp_path / "log" / "1" / "metrics.csv").read_text()


# Like TRAINER, but with Lightning. It ends by printing [sample indices, weights, step count, last learning rate].
# Its third argument is the number of devices.
LIGHTNING = """
import json, sys, torch, lightning
from gossip.torch.hooks import lightning_callback
from tests.torch.lockstep import keep_pace
name, ticket, devices = sys.argv[1], sys.argv[2], int(sys.argv[3])
seen = []

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)
    def training_step(self, batch, _):
        keep_pace(hook.swarm)
        numbers, x = batch
        seen.extend(numbers.tolist())
        return (self.layer(x).squeeze(-1) - x.sum(1)).pow(2).mean()
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.03)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, 160), "interval": "step"}]

class Watch(lightning.pytorch.Callback):
    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 1 and trainer.is_global_zero:
            print(json.dumps(hook.swarm.ticket), flush=True)
            sys.stdin.readline()

hook = lightning_callback(ticket, scaling="none", listen="tcp://127.0.0.1:0", folder=name)
trainer = lightning.Trainer(
    accelerator="cpu", strategy="ddp" if devices > 1 else "auto", devices=devices, max_steps=160,
    callbacks=[hook, Watch()], logger=False, enable_checkpointing=False, enable_progress_bar=False,
    enable_model_summary=False)
x = torch.randn(512, 8, generator=torch.Generator().manual_seed(1))
data = torch.utils.data.TensorDataset(torch.arange(512), x)
module = Module()
trainer.fit(module, torch.utils.data.DataLoader(data, 8, shuffle=True))
weights = [round(float(value), 5) for part in module.parameters() for value in part.flatten()]
rate = trainer.lr_scheduler_configs[0].scheduler.get_last_lr()[0]
print(json.dumps([seen, weights, trainer.global_step, rate]), flush=True)
"""


def test_ranks_of_lightning_are_one_member(forks: ForkServer, tmp_path: Path) -> None:
    """Two DistributedDataParallel ranks under Lightning join as one member, and train with a second member."""
    pytest.importorskip("lightning")
    options = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "NODE_RANK": "0"}
    ranks = [forks.start(LIGHTNING, tmp_path, "ranks", "", "2", **options, LOCAL_RANK=str(rank)) for rank in range(2)]
    other = forks.start(LIGHTNING, tmp_path, "other", ranks[0].read_json(), "1")
    other.read_json()
    for member in (ranks[0], other):
        member.resume()
    (seen, weights, steps, rate) = ranks[0].read_json()
    (second_seen, second_weights, second_steps, _) = ranks[1].read_json()
    peer_seen, peer_weights, peer_steps, peer_rate = other.read_json()
    assert steps == second_steps and weights == second_weights, "both ranks have the same model"
    assert not set(seen[16:48]) & set(second_seen[16:48]), "the ranks split the member's shard"
    assert not set(first_pass(peer_seen)[16:]) & set(first_pass(seen)[80:]), "the members split the data"
    assert weights == pytest.approx(peer_weights, abs=0.01), "all end with the members' mean"
    assert is_shared_run(steps + peer_steps, 160), "a DDP step counts once"
    assert max(rate, peer_rate) < 0.003, "the schedule ends with the run"


def test_only_adapters_are_exchanged(tmp_path: Path) -> None:
    """With LoRA, members end with the same adapter, and the base model is unchanged."""
    transformers = pytest.importorskip("transformers")
    peft = pytest.importorskip("peft")

    def lora_model(seed: int) -> Any:
        torch.manual_seed(1)
        model = transformers.GPT2LMHeadModel(
            transformers.GPT2Config(n_layer=2, n_embd=32, n_head=2, vocab_size=64, n_positions=16)
        )
        torch.manual_seed(seed)
        return peft.get_peft_model(
            model, peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM")
        )

    def select_tensors(model: Any, adapter: bool) -> dict[str, Any]:
        return {name: tensor.clone() for name, tensor in model.state_dict().items() if ("lora_" in name) is adapter}

    other, model = lora_model(2), lora_model(3)
    before, untrained = select_tensors(model, False), select_tensors(model, True)
    rows = [torch.arange(start, start + 16) % 64 for start in range(64)]
    optimizer = torch.optim.AdamW([tensor for tensor in other.parameters() if tensor.requires_grad], lr=0.01)
    swarm = join(other, optimizer, steps=32, listen="tcp://127.0.0.1:0", folder=tmp_path / "other")

    def train() -> None:
        batch = torch.stack(rows[:8])
        with swarm:
            while not swarm.is_over:
                keep_pace(swarm)
                other(input_ids=batch, labels=batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()

    exchanged_sizes: set[int] = set()

    def watch() -> None:
        exchanged_sizes.add(callback.swarm._model.tensors.size)
        keep_pace(callback.swarm)

    callback = hooks.trainer_callback(
        swarm.ticket, has_own_data=True, listen="tcp://127.0.0.1:0", folder=tmp_path / "run"
    )
    arguments = transformers.TrainingArguments(
        output_dir=str(tmp_path / "out"), max_steps=32, learning_rate=0.01, report_to=[], save_strategy="no",
        per_device_train_batch_size=8, use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    data = [{"input_ids": row, "labels": row} for row in rows]
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(train)
        transformers.Trainer(
            model, arguments, train_dataset=data, callbacks=[callback, before_each_step(watch)]
        ).train()
        training.result()
    adapter, peer_adapter = select_tensors(model, True), select_tensors(other, True)
    assert exchanged_sizes == {sum(tensor.numel() for tensor in adapter.values())}, "the base model is not exchanged"
    for name, tensor in adapter.items():
        assert not torch.equal(tensor, untrained[name])
        assert torch.allclose(tensor, peer_adapter[name], atol=0.01), name
    for name, tensor in select_tensors(model, False).items():
        assert torch.equal(tensor, before[name]), name


# Runs an example in step with its peer. It pauses after printing the command for joining, which has the placeholder
# THEIR-TEXT.
EXAMPLE = """
import runpy, sys
from gossip.torch.swarm import Swarm
from tests.torch.lockstep import keep_pace

step = Swarm.step
Swarm.step = lambda swarm: (step(swarm), keep_pace(swarm))

def print_and_wait(*args, **kwargs):
    print(*args, **kwargs)
    if "THEIR-TEXT" in str(args):
        sys.stdin.readline()

runpy.run_path(sys.argv.pop(1), {"print": print_and_wait}, "__main__")
"""


def read_join_arguments(member: Process) -> list[str]:
    """Return the command-line arguments that the example prints for others to join with."""
    line = next(line for line in member.stdout if line.startswith("python examples/language_model.py THEIR-TEXT"))
    return line.split()[3:]


@pytest.mark.soak
def test_language_model_example_trains_with_two_members(forks: ForkServer, tmp_path: Path) -> None:
    """Each member runs the example as documented, on its own text."""
    transformers = pytest.importorskip("transformers")
    tokenizers = pytest.importorskip("tokenizers")
    pytest.importorskip("peft")
    letters = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({letter: n for n, letter in enumerate("?abcdefgh")}, "?")
    )
    letters.pre_tokenizer = tokenizers.pre_tokenizers.Split("", "isolated")
    transformers.PreTrainedTokenizerFast(tokenizer_object=letters, unk_token="?").save_pretrained(tmp_path / "model")
    config = transformers.LlamaConfig(
        vocab_size=9, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
    )
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "model")
    (tmp_path / "mine.txt").write_text("abcdefgh" * 800)
    (tmp_path / "theirs.txt").write_text("hgfedcba" * 800)
    example = str(CHECKOUT / "examples" / "language_model.py")
    options = "--model", "model", "--steps", "32"
    first = forks.start(EXAMPLE, tmp_path, example, "mine.txt", *options)
    other = forks.start(EXAMPLE, tmp_path, example, "theirs.txt", *read_join_arguments(first), *options)
    read_join_arguments(other)
    first.resume()
    other.resume()
    for member, text in (other, "theirs.txt"), (first, "mine.txt"):
        last_line = member.stdout.read().splitlines()[-1]
        assert last_line.startswith(f"loss on the end of {text}: "), last_line
        before, after = (float(word) for word in last_line.replace(",", "").split() if word[0].isdigit())
        assert after < before
