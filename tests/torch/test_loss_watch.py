"""Tests that the loss which gossip finds in `backward` is the one that the loop would print."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import gossip  # noqa: E402
from gossip.node.observe import read_events  # noqa: E402
from gossip.torch.loss_watch import LossWatch  # noqa: E402
from gossip.torch.optim.optimizers import call_after_each_step  # noqa: E402
from gossip.torch.readings import Readings  # noqa: E402
from tests.torch.small_loop import X, join, network, step  # noqa: E402
from tests.torch.stand_in_gpu import stand_in  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]


class Loop:
    """Two models with an optimizer each, which leaves them as they are. `found` has each step's losses."""

    def __init__(self) -> None:
        self.first, self.model = nn.Linear(8, 1), nn.Linear(8, 1)
        self.other, self.optimizer = (torch.optim.SGD(each.parameters(), 0.0) for each in (self.first, self.model))
        self.found: list[dict[int, float]] = []
        self.watch = LossWatch([self.other, self.optimizer], lambda: True, self._report)
        call_after_each_step(self.optimizer, self.watch.on_step)
        self.expected = pytest.approx(self.loss().item())

    def _report(self, losses: dict[int, Any]) -> None:
        self.found.append({number: loss.item() for number, loss in losses.items()})

    def loss(self, x: Any = X) -> Any:
        return self.model(x).square().mean()


@pytest.fixture
def loop() -> Iterator[Loop]:
    plain = torch.autograd.backward, torch.amp.GradScaler.step
    yield (made := Loop())
    made.watch.close()
    assert (torch.autograd.backward, torch.amp.GradScaler.step) == plain


@pytest.mark.parametrize("set_to_none", [True, False])
def test_accumulated_parts_add_up_until_gradients_are_cleared(loop: Loop, set_to_none: bool) -> None:
    """The first pass might have made adversarial samples."""
    (7 * loop.loss()).backward()
    loop.optimizer.zero_grad(set_to_none)
    for part in X.chunk(4):
        (loop.loss(part) / 4).backward()
    loop.optimizer.step()
    assert loop.found == [{2: loop.expected}]


def test_passes_of_other_models_and_of_checkpointing_do_not_count(loop: Loop) -> None:
    checkpoint(loop.loss, X.clone().requires_grad_(), use_reentrant=True).backward()
    nn.Linear(8, 1)(X).sum().backward()
    loop.optimizer.step()
    assert loop.found == [{2: loop.expected}]


def test_gradient_of_a_vector_leaves_the_loss_unknown(loop: Loop) -> None:
    loop.model(X).backward(torch.ones(16, 1))
    loop.optimizer.step()
    assert loop.found == []


def test_two_losses_of_a_gan_are_kept_apart(loop: Loop) -> None:
    critic_loss = loop.first(X).abs().mean()
    critic_loss.backward()
    loop.other.step()
    loop.loss().backward()
    loop.optimizer.step()
    assert loop.found == [{1: pytest.approx(critic_loss.item()), 2: loop.expected}]


def test_scale_is_divided_out_and_skipped_steps_show_nan(loop: Loop) -> None:
    scaler = torch.amp.GradScaler("cpu", growth_interval=1)
    for factor in (1.0, 1.0, math.nan):
        loop.optimizer.zero_grad()
        scaler.scale(factor * loop.loss()).backward()
        scaler.step(loop.optimizer)
        scaler.update()
    assert loop.found[:2] == [{2: loop.expected}] * 2 and math.isnan(loop.found[2][2]) and len(loop.found) == 3


def test_loss_is_found_inside_a_compiled_step(loop: Loop) -> None:
    @torch.compile(backend="eager")
    def forward_and_backward() -> None:
        loop.loss().backward()

    forward_and_backward()
    loop.optimizer.step()
    assert loop.found == [{2: loop.expected}]


def test_replays_of_a_cuda_graph_report_its_loss(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> None:
    """A capture computes nothing. Each replay then overwrites the tensors that it has recorded."""
    with monkeypatch.context() as capture:
        capture.setattr("gossip.torch.loss_watch.is_capturing_cuda_graph", lambda: True)
        loop.loss().backward()
    assert loop.found == []
    loop.watch.on_step()
    loop.watch.on_step()
    assert loop.found == [{1: loop.expected}] * 2


@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_reading_never_waits_for_the_gpu(kind: str) -> None:
    with stand_in(kind) as gpu:
        loss = torch.tensor(0.25).to(torch.device(kind, 0))
        gpu.take_counts()
        read = Readings().start(loss)
        loss.zero_()
        assert (read(False), read(False)) == (None, 0.25)
        assert gpu.take_counts() == (0, 1, 0)


def test_plain_loop_has_a_loss_until_it_logs_its_own(tmp_path: Path) -> None:
    model = network()
    expected = (model(X) - X[:, :1]).square().mean().item()
    with join(model, tmp_path / "found") as swarm:
        step(model, swarm.optimizer)
    assert gossip.open_run(tmp_path / "found").moments()[-1]["loss_mean"] == pytest.approx(expected, rel=1e-4)
    with join(model := network(), tmp_path / "logged") as swarm:
        swarm.log(loss=torch.tensor(9.0))
        step(model, swarm.optimizer, 3)
    assert next(read_events(tmp_path / "logged" / "events.jsonl", names=("finished",)))["loss"] == 9.0
