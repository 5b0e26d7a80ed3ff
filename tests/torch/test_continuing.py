"""Tests which model a restarted PyTorch program continues from: the run folder's, its own, or the swarm's."""

import math
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import gossip.torch  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.torch.hooks import lightning_callback  # noqa: E402
from tests.torch.lockstep import wait_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]


def member(folder: Path | None, weight: float = 0.0, state: Any = None, steps: int = 100, **options: Any) -> Any:
    """Join with a model to which each step adds 1."""
    model = torch.nn.Linear(1, 1, bias=False)
    model.weight.data.fill_(weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    if state is not None:
        optimizer.load_state_dict(state)
    return gossip.torch.join(model, optimizer, steps=steps, folder=folder, listen="127.0.0.1:0", **options)


def step(swarm: Any) -> None:
    swarm.model.weight.grad = -torch.ones(1, 1)
    swarm.optimizer.step()


@pytest.mark.parametrize(("own_count", "expected"), [(0, 40), (20, 40), (70, 70)])
def test_loop_continues_from_the_further_checkpoint(own_count: int, expected: int, tmp_path: Path) -> None:
    with member(tmp_path) as swarm:
        for _ in range(40):
            step(swarm)
    with member(tmp_path, weight=own_count) as swarm:
        assert next(swarm.range(own_count, 100)) == swarm.model.weight.item() == expected


def test_finished_run_continues_with_a_higher_limit(tmp_path: Path) -> None:
    with member(tmp_path / "a") as swarm:
        for _ in swarm.range(100):
            step(swarm)
        state = swarm.optimizer.state_dict()
    assert not list((tmp_path / "a").glob("member*")) and (tmp_path / "a" / "final.pt").exists()
    with member(tmp_path / "b", 100, state, steps=400) as swarm:
        assert swarm.progress == pytest.approx(0.25)


def test_next_attempt_after_an_error_does_not_get_the_failed_ones_model(tmp_path: Path) -> None:
    """A search prunes a trial in this way."""
    with pytest.raises(ZeroDivisionError), member(tmp_path) as swarm:
        step(swarm)
        raise ZeroDivisionError
    with member(tmp_path) as swarm:
        assert swarm.model.weight.item() == swarm.progress == 0


@pytest.mark.parametrize("is_interrupted_cell", [False, True])
def test_next_model_of_a_process_continues_only_after_an_interrupted_cell(
    is_interrupted_cell: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with member(None) as swarm:
        step(swarm)
    monkeypatch.setattr("sys.last_value", KeyboardInterrupt() if is_interrupted_cell else None, raising=False)
    with member(None) as swarm:
        assert swarm.model.weight.item() == is_interrupted_cell


def test_newcomer_whose_checkpoint_is_far_ahead_is_refused_before_it_saves_over_it(tmp_path: Path) -> None:
    with member(tmp_path / "a") as first, pytest.raises(SpecError, match=r"resumes at 70% .* swarm is at 0%"):
        member(tmp_path / "b", 70, ticket=first.ticket).range(70, 100)


def test_survivor_whose_count_has_run_ahead_still_ends_the_run(tmp_path: Path) -> None:
    """It has counted the steps of a member that had left already."""
    with member(tmp_path / "a") as first:
        with member(tmp_path / "b", ticket=first.ticket):
            wait_until(lambda: first.members == 2)
            step(first)
        wait_until(lambda: first._sync.is_alone)
        while first.progress < 0.95:
            step(first)
            first.wait_for_end()
    assert (tmp_path / "a" / "final.pt").exists()


@pytest.mark.parametrize("shuffle", [False, True])
def test_lightning_makes_all_steps_after_a_stop_in_mid_epoch(shuffle: bool, tmp_path: Path) -> None:
    lightning = pytest.importorskip("lightning")

    class Counting(lightning.LightningModule):
        def __init__(self, stop_at: float) -> None:
            super().__init__()
            self.count, self._stop_at = torch.nn.Parameter(torch.zeros(1)), stop_at

        def training_step(self, batch: Any) -> Any:
            if self.count.item() >= self._stop_at:
                raise SystemExit
            return -self.count.sum()

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=1.0)

    for module in Counting(26), Counting(math.inf):
        hook = lightning_callback(folder=tmp_path, listen="127.0.0.1:0")
        trainer = lightning.Trainer(max_epochs=5, callbacks=[hook], accelerator="cpu", barebones=True)
        with suppress(SystemExit):
            trainer.fit(module, torch.utils.data.DataLoader(range(10), shuffle=shuffle))
    assert module.count.item() >= 50
