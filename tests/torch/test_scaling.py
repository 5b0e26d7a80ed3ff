"""Tests `scaling="members"` in a user's own loop. Skipped where PyTorch is not installed.

With this option, the learning rate is multiplied by `rate_scale`, which grows with the number of members that train
together in the swarm. The founder chooses the option for all members.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

import gossip.torch as gossip_torch  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.torch.scaled_rate import ScaledRate  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]

RATE = 1e-4
TIP = 'start it with scaling="members"'


def member(folder: Path, ticket: str = "", **options: Any) -> Any:
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    return gossip_torch.join(model, optimizer, ticket, listen="tcp://127.0.0.1:0", folder=folder, **options)


def record_rates(optimizer: Any) -> list[float]:
    """Return a list to which each later step appends its learning rate."""
    rates: list[float] = []
    optimizer.register_step_pre_hook(lambda *_: rates.append(float(optimizer.param_groups[0]["lr"])))
    return rates


@pytest.mark.parametrize("scaling", ["members", "none"])
def test_rate_scale_grows_with_second_member_and_follows_founder_setting(
    tmp_path: Path, scaling: str, capfd: Any
) -> None:
    with (
        member(tmp_path / "a", steps=10**9, scaling=scaling) as first,
        member(tmp_path / "b", first.ticket) as second,
    ):
        rates = record_rates(second.optimizer)
        deadline = time.perf_counter() + 60.0
        has_scale_grown = False
        printed = ""
        while not has_scale_grown:
            assert time.perf_counter() < deadline, second.rate_scale
            printed += capfd.readouterr().err
            has_scale_grown = second.rate_scale > 1.5 and (scaling == "members" or TIP in printed)
            for swarm in (first, second):
                swarm.model(torch.rand(2, 4)).sum().backward()
                swarm.optimizer.step()
                swarm.optimizer.zero_grad()
            time.sleep(0.002)
        assert second.optimizer.param_groups[0]["lr"] == RATE
    assert rates[0] == RATE and max(rates) <= 2 * RATE
    assert (max(rates) > 1.2 * RATE) == (scaling == "members")
    assert (printed + capfd.readouterr().err).count(TIP) == (scaling == "none")


def test_joiner_is_warned_that_it_cannot_enable_scaling(tmp_path: Path) -> None:
    with (
        member(tmp_path / "a", steps=10**9) as first,
        pytest.warns(UserWarning, match="has no effect"),
        member(tmp_path / "b", first.ticket, scaling="members") as second,
    ):
        assert not second.scales_rate


@pytest.mark.parametrize("rate", [0.5, "tensor"])
def test_scaled_rate_applies_to_step_but_is_hidden_from_scheduler(rate: Any) -> None:
    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], lr=torch.tensor(0.5) if rate == "tensor" else rate)
    # This scheduler multiplies the optimizer's current rate, so it would pick up a factor that was left in place.
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaled = ScaledRate(optimizer, lambda: 3.0)
    for _ in range(2):
        optimizer.step()
        scheduler.step()
    assert weight.item() == -3 * (0.5 + 0.25)
    scaled.remove()
    optimizer.step()
    assert weight.item() == -3 * (0.5 + 0.25) - 0.125


@pytest.mark.parametrize("rate", [0.5, "tensor"])
@pytest.mark.parametrize("place", ["closure", "keyword closure", "hook"])
@pytest.mark.filterwarnings("ignore:Detected call of")
def test_users_code_within_a_step_sees_and_sets_its_own_rate(rate: Any, place: str) -> None:
    """Lightning runs `training_step` as the closure of `optimizer.step`."""
    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], lr=torch.tensor(0.5) if rate == "tensor" else rate)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    seen = []

    def halve_rate(*_: Any) -> None:
        seen.append(float(optimizer.param_groups[0]["lr"]))
        scheduler.step()

    if place == "hook":
        optimizer.register_step_post_hook(halve_rate)
    ScaledRate(optimizer, lambda: 3.0)
    for _ in range(2):
        if place == "keyword closure":
            optimizer.step(closure=halve_rate)
        else:
            optimizer.step(halve_rate if place == "closure" else None)
    assert seen == [0.5, 0.25] and optimizer.param_groups[0]["lr"] == 0.125
    assert weight.item() == -3 * (0.5 + 0.25 if place == "hook" else 0.25 + 0.125)


def test_rate_is_restored_after_failed_step() -> None:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.5)
    ScaledRate(optimizer, lambda: 3.0)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    optimizer.step()
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_invalid_scaling_is_refused_before_swarm_starts(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"""scaling=True: expected "members" or "none\""""):
        member(tmp_path / "a", steps=10, scaling=True)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    optimizer.param_groups[0]["lr"] = None  # as in Hugging Face's Adafactor with relative steps
    with pytest.raises(SpecError, match='SGD has no "lr"'):
        gossip_torch.join(
            model, optimizer, steps=10, listen="tcp://127.0.0.1:0", folder=tmp_path / "a", scaling="members"
        )
    assert not (tmp_path / "a").exists()
