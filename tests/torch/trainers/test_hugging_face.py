"""Tests what Hugging Face's Trainer saves in a swarm, and its search for a batch size. Members are threads."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")
transformers = pytest.importorskip("transformers")

from safetensors.torch import load_file  # noqa: E402

from gossip.torch.hooks import trainer_callback  # noqa: E402
from tests.torch.lockstep import count_steps, keep_pace, wait_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]
DATA = [{"x": x, "labels": x.sum()} for x in torch.rand(100, 4, generator=torch.Generator().manual_seed(1))]


class Model(torch.nn.Linear):  # type: ignore[name-defined, misc]
    """Runs out of memory with batches of ten, once it has trained on `fits` samples."""

    def __init__(self, fits: float = float("inf")) -> None:
        super().__init__(4, 1)
        self.fits, self.samples = fits, 0

    def forward(self, x: Any, labels: Any) -> Any:
        if len(x) == 10 and self.samples >= self.fits:
            raise RuntimeError("CUDA out of memory.")
        self.samples += len(x)
        logits = super().forward(x).squeeze(1)
        return {"loss": (logits - labels).square().mean(), "logits": logits}


def new_trainer(folder: Path, model: Any, member: Any, before_step: Any, metrics: Any = None, **options: Any) -> Any:
    class Watch(transformers.TrainerCallback):  # type: ignore[name-defined, misc]
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            before_step(member.swarm)

    arguments = transformers.TrainingArguments(
        str(folder), per_device_train_batch_size=10, learning_rate=0.02, report_to=[], use_cpu=True, disable_tqdm=True,
        **options,
    )  # fmt: skip
    return transformers.Trainer(
        model, arguments, None, DATA, DATA[:8], compute_metrics=metrics, callbacks=[member, Watch()]
    )


@pytest.mark.parametrize(("fits", "length"), [(0, {"num_train_epochs": 4}), (100, {"max_steps": 40})])
def test_smaller_batch_continues_the_run_with_its_samples(tmp_path: Path, fits: int, length: Any) -> None:
    model, swarms = Model(fits), set()

    def before_step(swarm: Any) -> None:
        swarms.add(swarm)
        count_steps(swarm)
        swarm._node.call(lambda engine: setattr(engine.node.rate_scale, "_next_count_at", 0.0))

    member = trainer_callback(listen="127.0.0.1:0", folder=tmp_path / "run")
    new_trainer(tmp_path, model, member, before_step, auto_find_batch_size=True, save_strategy="no", **length).train()
    assert [swarm.progress for swarm in swarms] == [1]
    assert model.samples == pytest.approx(400, abs=25)


@pytest.mark.soak_except("True")
@pytest.mark.parametrize("has_own_data", [False, True])
def test_members_in_one_folder_load_and_save_the_best_model(tmp_path: Path, has_own_data: bool) -> None:
    """The second member's fifth evaluation has the best score."""
    trainers: list[Any] = []
    members: list[Any] = []
    evaluated: list[list[Any]] = [[], []]

    def add_trainer(number: int, ticket: str) -> Any:
        model = Model()

        def score(_: Any) -> dict[str, float]:
            evaluated[number].append(model.weight.tolist())
            return {"score": 9.0 if (number, len(evaluated[number])) == (1, 5) else 1 / len(evaluated[number])}

        def before_step(swarm: Any) -> None:
            if not model.samples:
                wait_until(lambda: swarm.members and len(members) == 2 and members[1].swarm)
            keep_pace(swarm)

        joining = {"listen": "127.0.0.1:0", "folder": tmp_path / str(number), "scaling": "none"}
        members.append(trainer_callback(ticket, has_own_data=has_own_data, **joining))
        best = {"load_best_model_at_end": True, "metric_for_best_model": "score", "save_total_limit": 1}
        every = {"eval_strategy": "steps", "eval_steps": 8, "save_steps": 8, "max_steps": 160}
        trainers.append(new_trainer(tmp_path / "out", model, members[-1], before_step, score, **best, **every))
        return lambda: (trainers[number].train(), trainers[number].save_model(), trainers[number].save_state())

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(add_trainer(0, ""))
        wait_until(lambda: (first.done() and first.result()) or members[0]._checkpoints)
        second = pool.submit(add_trainer(1, members[0].swarm.ticket))
        first.result(), second.result()
    best = trainers[0].model.weight.tolist()
    assert best == trainers[1].model.weight.tolist()
    # With own data, the first member's next evaluations are pooled with that score too.
    assert best in ([evaluated[1][4], *evaluated[0][:-1]] if has_own_data else [evaluated[1][4]])
    folders = [Path(trainer.state.best_model_checkpoint) for trainer in trainers]
    assert {folder.parent.name for folder in folders} == {"out", "_member-2"}
    for folder in (*folders, tmp_path / "out"):
        assert load_file(folder / "model.safetensors")["weight"].tolist() == best
        assert (folder / "trainer_state.json").exists()
