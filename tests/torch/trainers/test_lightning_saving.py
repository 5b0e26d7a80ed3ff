"""Tests what two members save with `pytorch_lightning`, in one folder. The members are threads."""

import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")
pl = pytest.importorskip("pytorch_lightning")

from gossip.torch.hooks import lightning_callback  # noqa: E402
from tests.torch.lockstep import keep_pace, wait_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]
X = torch.rand(64, 4, generator=torch.Generator().manual_seed(1))


class Module(pl.LightningModule):  # type: ignore[name-defined, misc]
    """Its score is best at the second member's second validation."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.number = number
        torch.manual_seed(1)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
        self.validated: list[Any] = []

    def training_step(self, x: Any) -> Any:
        return (self.net(x).squeeze(1) - x.sum(1)).square().mean()

    def validation_step(self, x: Any) -> None:
        self.validated.append(values(self.state_dict()))
        self.log("score", 9.0 if (self.number, len(self.validated)) == (1, 2) else 1 / len(self.validated))

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.02)


def values(state: dict[str, Any]) -> list[float]:
    return torch.cat([tensor.flatten() for tensor in state.values() if tensor.is_floating_point()]).tolist()


def fit_pair(folder: Path, callbacks: Callable[[], list[Any]], **options: Any) -> list[Any]:
    """Train for 160 steps in all, and return the trainers."""
    members: list[Any] = []

    def fit(number: int, ticket: str) -> Any:
        member = lightning_callback(
            ticket, listen="127.0.0.1:0", folder=folder / str(number), scaling="none", **options
        )
        members.append(member)

        class Pace(pl.Callback):  # type: ignore[name-defined, misc]
            def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
                if trainer.global_step == 0:
                    wait_until(lambda: member.swarm.members and len(members) == 2 and members[1].swarm)
                keep_pace(member.swarm)

        trainer = pl.Trainer(
            accelerator="cpu", max_epochs=20, callbacks=[member, Pace(), *callbacks()], logger=False,
            default_root_dir=folder, enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
        )  # fmt: skip
        loaders = torch.utils.data.DataLoader(X, 8, shuffle=True), torch.utils.data.DataLoader(X, 64)
        trainer.fit(Module(number), *loaders)
        return trainer

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(fit, 0, "")
        wait_until(lambda: (first.done() and first.result()) or (members and members[0].swarm))
        second = pool.submit(fit, 1, members[0].swarm.ticket)
        return [first.result(), second.result()]


def saved(trainer: Any, kind: str = "best") -> list[float]:
    path = getattr(trainer.checkpoint_callback, f"{kind}_model_path")
    return values(torch.load(path, weights_only=False)["state_dict"])


def test_callback_keeps_its_state_key_and_can_be_pickled() -> None:
    callback = pickle.loads(pickle.dumps(lightning_callback()))
    assert isinstance(callback, pl.Callback) and callback.state_key == "GossipCallback"


def test_best_files_hold_the_best_model_of_all(tmp_path: Path) -> None:
    options = {"filename": "{epoch}", "monitor": "score", "mode": "max", "save_last": True}
    first, second = fit_pair(tmp_path, lambda: [pl.callbacks.ModelCheckpoint(**options)])
    assert saved(first, "last") == saved(second, "last") == first.model.validated[-1]
    assert saved(first) == saved(second) == second.model.validated[1]
    assert first.checkpoint_callback.best_model_score == 9
    assert values(first.model.state_dict()) == values(second.model.state_dict()) == first.model.validated[-1]
    assert {path.suffix for path in (tmp_path / "checkpoints").iterdir()} == {".ckpt"}


def test_moving_average_begins_at_the_runs_step_and_ends_equal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither member makes 130 steps itself. Each would find its average if it had a process of its own."""

    def own_average(model: Any) -> Any:
        return next(each._average_model for each in model.trainer.callbacks if hasattr(each, "_average_model"))

    monkeypatch.setattr("gossip.torch.values.trained_values.find_average", own_average)
    first, second = fit_pair(
        tmp_path, lambda: [pl.callbacks.EMAWeightAveraging(decay=0.9, update_starting_at_step=130)]
    )
    averaged = values(first.model.state_dict())
    assert averaged == values(second.model.state_dict()) == saved(first) == saved(second)
    assert first.model.training_step(X) < 0.05


@pytest.mark.soak
def test_stochastic_weight_averages_end_equal(tmp_path: Path) -> None:
    first, second = fit_pair(tmp_path, lambda: [pl.callbacks.StochasticWeightAveraging(0.01, 2)], has_own_data=True)
    assert values(first.model.state_dict()) == values(second.model.state_dict())
    averaging = next(one for one in first.callbacks if isinstance(one, pl.callbacks.StochasticWeightAveraging))
    averaged = averaging._average_model.net[2].weight
    # Lightning makes one more step after it has loaded the average.
    assert first.model.net[2].weight.dist(averaged) < 0.5 * torch.tensor(first.model.validated[-2][-9:-1]).dist(
        averaged
    )
