"""Tests that PyTorch members weigh as their data."""

from pathlib import Path
from unittest.mock import Mock

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

import gossip.torch  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.swarm.protocol.interface.events import DataSize  # noqa: E402
from gossip.torch.sampler import new_sampler  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.mark.soak_except("samples1-0.1")
@pytest.mark.parametrize(("samples", "expected"), [((), 0.5), ((9_000, 1_000), 0.1)])
def test_swarm_minimises_the_loss_of_the_pooled_samples(
    tmp_path: Path, samples: tuple[int, ...], expected: float
) -> None:
    """The samples of member 0 are all 0, and those of member 1 are all 1, so the best model is their pooled mean."""
    models = []

    def make_member(number: int) -> tuple:
        model = nn.Linear(1, 8)
        models.append(model)
        optimizer = torch.optim.SGD(model.parameters(), 0.02)

        def step(progress: float) -> None:
            optimizer.zero_grad()
            (model(torch.ones(1)) - number).square().sum().backward()
            optimizer.step()

        return model, optimizer, step, lambda: 0.0

    options = {"members": 2, "steps": 300, "step_s": 0.02, "together": True, "folder": tmp_path}
    gossip.torch.simulate(make_member, samples=samples, **options)
    assert models[0](torch.ones(1)).mean().item() == pytest.approx(expected, abs=0.04)


@pytest.mark.parametrize(("stated", "expected"), [(None, DataSize(50, is_shared=True)), (70, DataSize(70))])
def test_size_comes_from_the_sampler_unless_it_is_stated(
    tmp_path: Path, stated: int | None, expected: DataSize
) -> None:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gossip.torch.join(
        model, optimizer, steps=9, samples=stated, folder=tmp_path, listen="tcp://127.0.0.1:0"
    ) as swarm:
        swarm.sampler(range(50))
        optimizer.step()
        assert swarm._trainer.data_size == expected


@pytest.mark.parametrize("own_data", ["", "photos"])
def test_sampler_divides_only_shared_data(own_data: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_OWN_DATA", own_data)
    swarm = Mock(key=bytes(32), keys=(bytes(32), b"1" * 32))
    assert (sorted(new_sampler(swarm, range(100))) == list(range(100))) == bool(own_data)
    swarm.on_dataset.assert_called_once_with(100, is_shared=not own_data)


@pytest.mark.parametrize("samples", [0, -3, 2.5, True, "100", [1, 2]])
def test_invalid_size_is_refused(samples: object) -> None:
    model = nn.Linear(1, 1)
    with pytest.raises(SpecError, match="expected the number of this member's training samples"):
        gossip.torch.join(model, torch.optim.SGD(model.parameters(), 0.1), steps=9, samples=samples)
