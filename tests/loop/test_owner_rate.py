"""Tests that the owner's `set lr` and `set steps` reach the steps of users' loops."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip.arrays
from gossip.commands.owner import parse_setting, send_owner_command
from gossip.errors import SpecError
from harness.live.processes import wait_until

pytestmark = pytest.mark.usefixtures("long_loop_timeouts")
PEAK = 0.5


def join(folder: Path, ticket: str = "", rate: float = PEAK) -> Any:
    state = {"learning_rate": np.float32(rate)}
    options = {"steps": 100_000, "listen": "127.0.0.1:0", "folder": folder, "scaling": "none"}
    return gossip.arrays.join(np.zeros(4, np.float32), ticket, state=state, **options)


def set_(setting: str, folder: Path) -> None:
    send_owner_command(*parse_setting(setting), str(folder), None)


def factor(swarm: Any) -> float:
    return swarm._trainer.step_controls()[0] / swarm.step_share


def test_rate_and_length_reach_members_latecomers_and_restarted_members(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The latecomer and the restarted member begin with a rate that a schedule has lowered, which is not the peak."""
    with join(tmp_path / "a") as first:
        set_("lr=0.125", tmp_path / "a")
        assert "multiplied by 0.25, since its own peak is 0.5" in capsys.readouterr().out
        set_("steps=5000", tmp_path / "a")
        wait_until(lambda: first.total_steps == 5000, 30.0, "the length is known")
        state, weights = {"learning_rate": np.float32(PEAK)}, first.params
        for _ in range(41):
            weights, state = first.step(weights + 1, state)
        assert first.params[0] == pytest.approx(1 + 40 * 0.25, abs=1)
        with pytest.raises(SpecError, match="steps=x: expected a whole number"):
            set_("steps=x", tmp_path / "a")
        published = partial(first._node.call, lambda engine: engine.node.membership.status.swarm_samples)
        wait_until(lambda: published() > 5, 30.0, "the steps are counted")
        with pytest.raises(SpecError, match=r"steps=5: the swarm has trained on \d+ steps already"):
            set_("steps=5", tmp_path / "a")
        with join(tmp_path / "b", first.ticket, rate=0.1) as late:
            assert (factor(late), late.total_steps) == (pytest.approx(0.25), 5000)
    with join(tmp_path / "a", rate=0.1) as restarted:
        assert (factor(restarted), restarted.total_steps) == (pytest.approx(0.25), 5000)


@pytest.mark.slow
def test_schedule_and_parameter_groups_keep_their_shape(tmp_path: Path) -> None:
    torch = pytest.importorskip("torch")
    import gossip.torch

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD([{"params": [model.weight]}, {"params": [model.bias], "lr": 0.1}], lr=0.4)
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5)
    with gossip.torch.join(model, optimizer, steps=1000, listen="127.0.0.1:0", folder=tmp_path) as swarm:
        set_("lr=0.04", tmp_path)
        swarm._node.refresh()
        before = [parameter.item() for parameter in model.parameters()]
        model(torch.ones(1)).backward()
        optimizer.step()
        steps = [old - parameter.item() for old, parameter in zip(before, model.parameters(), strict=True)]
    assert steps == pytest.approx([0.02, 0.005], rel=1e-3)
    assert [group["lr"] for group in optimizer.param_groups] == [0.2, 0.05]
