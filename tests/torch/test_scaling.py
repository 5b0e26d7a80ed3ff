"""Tests that a user's own loop gets its recipe's model in a swarm. Skipped where PyTorch is not installed."""

import time
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

import gossip.torch as gossip_torch  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.loop.sync.gradient_pairs import GradientPairs  # noqa: E402
from gossip.rule.signal import Signal  # noqa: E402
from gossip.torch.gradients import watch_gradients  # noqa: E402
from gossip.torch.optim.scaled_rate import ScaledRate  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]

RATE = 1e-4


def member(folder: Path, ticket: str = "", **options: Any) -> Any:
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    return gossip_torch.join(model, optimizer, ticket, listen="tcp://127.0.0.1:0", folder=folder, **options)


def record_rates(optimizer: Any) -> list[float]:
    """Return a list to which each later step appends its learning rate."""
    rates: list[float] = []
    optimizer.register_step_pre_hook(lambda *_: rates.append(float(optimizer.param_groups[0]["lr"])))
    return rates


@pytest.mark.parametrize("options", [{}, {"scaling": "none"}], ids=["default", "none"])
def test_gain_is_applied_once_by_gossip_or_else_offered_to_the_loop(tmp_path: Path, options: dict[str, str]) -> None:
    with (
        member(tmp_path / "a", steps=10**9, **options) as first,
        member(tmp_path / "b", first.ticket) as second,
    ):
        rates = record_rates(second.optimizer)
        deadline = time.perf_counter() + 60.0
        while not rates or second.rate_scale * rates[-1] < 1.5 * RATE:
            assert time.perf_counter() < deadline, second.rate_scale
            for swarm in (first, second):
                (swarm.model(torch.randn(2, 4)) * torch.randn(2, 4)).sum().backward()
                swarm.optimizer.step()
                swarm.optimizer.zero_grad()
            time.sleep(0.002)
        assert second.optimizer.param_groups[0]["lr"] == RATE == rates[0]
        assert (second.rate_scale == 1) == (0 in rates) == (max(rates) > 1.2 * RATE) == (not options)


def simulated(members: int, noise: float, make_optimizer: Any, **options: Any) -> tuple[float, float]:
    """Return how far the final model has moved down a constant slope, and the seconds that this took."""
    models = []

    def make_member(number: int) -> Any:
        models.append(model := torch.nn.Linear(64, 16, bias=False))
        optimizer = make_optimizer(model.parameters())

        def step(progress: float) -> None:
            model.weight.grad = 1 + noise * torch.randn(16, 64)
            optimizer.step()

        return model, optimizer, step, lambda: 0.0

    run = gossip_torch.simulate(make_member, members=members, steps=600, step_s=0.1, together=True, **options)
    return -models[0].weight.mean().item(), run.result["virtual_s"]


@pytest.mark.soak_except("noise")
@pytest.mark.parametrize(("noise", "time_shares"), [(10.0, (0.25, 0.45)), (0.1, (0.9, 1.1))], ids=["noise", "signal"])
def test_swarm_moves_as_far_as_one_machine_and_sooner_if_gradients_are_noisy(
    tmp_path: Path, noise: float, time_shares: tuple[float, float]
) -> None:
    def sgd(parameters: Any) -> Any:
        return torch.optim.SGD(parameters, lr=RATE / (1 + noise))

    alone, alone_s = simulated(1, noise, sgd, folder=tmp_path / "alone")
    swarm, swarm_s = simulated(4, noise, sgd, folder=tmp_path / "swarm")
    assert (swarm - alone) / (600 * RATE / (1 + noise)) == pytest.approx(0, abs=0.08)
    assert time_shares[0] < swarm_s / alone_s < time_shares[1]


def test_first_steps_of_many_members_do_not_count_in_full(tmp_path: Path) -> None:
    """A trainer hears of the other members only after its first report."""
    steps = []

    def make_member(number: int) -> Any:
        model = torch.nn.Linear(64, 16)
        optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
        return model, optimizer, lambda progress: steps.append(optimizer.step()), lambda: 0.0

    gossip_torch.simulate(make_member, members=8, steps=40, step_s=0.1, together=True, folder=tmp_path)
    assert len(steps) == pytest.approx(8 * 40, rel=0.08)


def test_loop_without_an_optimizer_is_measured_once_it_reads_the_factor(tmp_path: Path) -> None:
    models = [torch.nn.Linear(32, 32, bias=False) for _ in range(2)]
    options = {"listen": "tcp://127.0.0.1:0", "steps": 10**9}
    with (
        gossip_torch.join(models[0], None, folder=tmp_path / "a", **options) as first,
        gossip_torch.join(models[1], None, first.ticket, folder=tmp_path / "b", **options) as second,
    ):
        factors = [1.0]
        deadline = time.perf_counter() + 60.0
        while factors[-1] < 1.5:
            assert time.perf_counter() < deadline, factors[-8:]
            factors.append(second.rate_scale)
            for swarm, factor in (first, 1.0), (second, factors[-1]):
                swarm.model.weight.grad = torch.randn(32, 32)
                swarm.model.weight.data -= RATE * factor * swarm.model.weight.grad
                swarm.step()
            time.sleep(0.002)
        assert 0 in factors
        assert second._trainer.policy.rate.signal.share < first._trainer.policy.rate.signal.share == 1


def test_gradients_are_sampled_before_the_step_overwrites_them_and_after_its_closure() -> None:
    weights = [torch.nn.Parameter(torch.zeros(size)) for size in (3, 2)]  # the second gets no gradient
    optimizer = torch.optim.SGD(weights, lr=1.0, momentum=0.9, nesterov=True, foreach=True)
    pairs = GradientPairs(signal := Signal())
    watch_gradients([optimizer], lambda: pairs)
    for gradient in [1.0, 1, 1], [1.0, 0, 0], [0.0, 1, 0]:
        optimizer.step(lambda gradient=gradient: setattr(weights[0], "grad", torch.tensor(gradient)))
        pairs.end_step()
        pairs.begin_if_due()
    assert (signal.pairs, signal.share) == (1, 0.5)  # the mean of a cosine of 0 and the initial 1


@pytest.mark.parametrize("factor", [0.0, 3.0])
def test_step_is_multiplied_if_the_optimizer_ignores_its_rate(factor: float) -> None:
    adafactor = pytest.importorskip("transformers.optimization").Adafactor
    for make in lambda weights: adafactor(weights, lr=None, relative_step=True), torch.optim.Rprop:
        plain, scaled = (torch.nn.Parameter(torch.ones(2, 2)) for _ in range(2))
        optimizers = make([plain]), make([scaled])
        ScaledRate(optimizers[1], lambda: factor)
        for weight, optimizer in zip((plain, scaled), optimizers, strict=True):
            weight.grad = torch.ones(2, 2)
            optimizer.step()
        assert plain.max() < 1 and torch.allclose(scaled - 1, factor * (plain - 1), atol=1e-6)


def test_joiner_is_warned_that_it_cannot_enable_scaling(tmp_path: Path) -> None:
    with (
        member(tmp_path / "a", steps=10**9, scaling="none") as first,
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
    assert not (tmp_path / "a").exists()
