"""Runs the exchange tests of test_replica.py on a PyTorch `DeviceStore`, and adds tests specific to PyTorch.

A `Replica` is one member's side of an exchange. Its `DeviceStore` reads and writes the parameters directly in the
model's tensors, in blocks of 256 values. The `new_*` fixtures make the imported tests use such a store.
"""

from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.rule import Rule  # noqa: E402
from gossip.swarm.mixing.device_store import DeviceStore  # noqa: E402
from gossip.swarm.mixing.replica import Replica, exchange  # noqa: E402
from gossip.torch.values.parameters import user_model  # noqa: E402
from tests.swarm.mixing.members import BETAS, STEPS, Adam, NewStore  # noqa: E402
from tests.swarm.mixing.test_replica import *  # noqa: E402, F403
from tests.swarm.mixing.test_running_variances import CHANNELS, SAMPLES, assert_variances_of_all_samples  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]


@pytest.fixture(autouse=True)
def streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a `DeviceStore` for models of any size. Normally only very large ("streamed") models get one."""
    monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0)


def make_store(module: Any, optimizer: Any, seed: int) -> DeviceStore:
    return DeviceStore(user_model(module, optimizer, rule=Rule()).device, seed)


def torch_store(x: np.ndarray, seed: int, adam: Adam | None) -> DeviceStore:
    """Return a store of three tensors that share x's memory. Two blocks straddle a boundary between tensors."""

    def tensors(vector: np.ndarray) -> list[Any]:
        first, matrix, rest = map(torch.from_numpy, np.split(vector, [100, 900]))
        return [first, matrix.view(20, 40), rest]

    module = torch.nn.ParameterList(tensors(x))
    if adam is None:
        return make_store(module, torch.optim.SGD(module.parameters(), 0.1), seed)
    optimizer = torch.optim.Adam(module.parameters(), betas=BETAS)
    for parameter, means, squares in zip(module, tensors(adam.means), tensors(adam.squares), strict=True):
        optimizer.state[parameter] = {"step": torch.tensor(float(STEPS)), "exp_avg": means, "exp_avg_sq": squares}
    return make_store(module, optimizer, seed)


@pytest.fixture
def new_store() -> NewStore:
    return torch_store


@pytest.fixture
def new_device_store() -> NewStore:
    return torch_store


@pytest.fixture
def new_bounding_store() -> NewStore:
    return torch_store


def test_averaged_running_variances_match_pooled_samples() -> None:
    norms = [torch.nn.BatchNorm1d(CHANNELS, momentum=1.0) for _ in SAMPLES]
    for norm, samples in zip(norms, SAMPLES, strict=True):
        norm(torch.from_numpy(samples).float())
    replicas = [Replica(make_store(norm, torch.optim.SGD(norm.parameters(), 0.1), 0)) for norm in norms]
    assert_variances_of_all_samples(replicas, [norm.running_var.numpy() for norm in norms])


@pytest.mark.parametrize("rate", [1e-3, 1e-5])
def test_bfloat16_members_exchange_with_few_failures(rate: float) -> None:
    """At the low rate, most steps are below bfloat16's precision, so members differ mainly by rounding."""
    members = []
    for seed in range(2):
        torch.manual_seed(0)
        module = torch.nn.Linear(255, 64, dtype=torch.bfloat16)
        optimizer = torch.optim.Adam(module.parameters(), rate)
        members.append((module, optimizer, Replica(make_store(module, optimizer, seed), seed)))
    (first, _, first_replica), (second, _, second_replica) = members
    failed_blocks = 0
    for number in range(20):
        for module, optimizer, replica in members:
            for parameter in module.parameters():
                parameter.grad = torch.randn_like(parameter)
            optimizer.step()
            replica.store.model.check()
        # The members take turns to start the exchange, which also averages Adam's second moments.
        result = exchange(
            *((first_replica, second_replica) if number % 2 else (second_replica, first_replica)),
            1.0,
            with_square_means=True,
        ).offerer
        # With Adam, `momentum_mixed` counts the blocks whose second moments were averaged.
        assert result.momentum_mixed == result.blocks - result.failed
        failed_blocks += result.failed
    difference = (first.weight - second.weight).detach().float().std()
    assert failed_blocks < 0.05 * 20 * 64  # under 5 % of the 64 blocks in 20 exchanges could not be decoded
    assert difference < max(rate, first.weight.detach().float().std() * 2**-8)
