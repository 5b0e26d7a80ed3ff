"""Tests that members get each other's buffers exactly, and that ordinary tables cost nothing."""

import warnings
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from msgspec.structs import replace  # noqa: E402

from gossip.loop.sync.attachments import Offer, Snapshot, download_values  # noqa: E402
from gossip.torch.values.buffers import Buffers  # noqa: E402
from gossip.torch.values.common_buffers import CommonBuffers  # noqa: E402
from gossip.torch.values.moving_average import MovingAverage  # noqa: E402
from tests.torch.small_loop import join, network, step  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]


def with_constants(seed: int) -> Any:
    model = network(seed)
    model.register_buffer("waves", torch.randn(300, 200), persistent=False)
    model.register_buffer("order", torch.randperm(50))
    model.register_buffer("mask", torch.rand(7, 9).T > 0.5)
    model.register_buffer("phases", torch.randn(5, dtype=torch.complex64))
    model.register_buffer("rounded", torch.randn(()).bfloat16())
    return model


def have_equal_buffers(first: Any, second: Any) -> bool:
    return all(map(torch.equal, first.buffers(), second.buffers(), strict=True))


def buffers_of(model: Any) -> Buffers:
    return Buffers(model, MovingAverage(None, model))


def test_newcomer_and_restarted_member_get_the_constants(tmp_path: Path) -> None:
    with warnings.catch_warnings(action="error"), join(with_constants(1), tmp_path / "a") as first:
        step(first.model, first.optimizer, 3)
        with join(with_constants(2), tmp_path / "b", first.ticket) as second:
            assert have_equal_buffers(second.model, with_constants(1))
    with join(with_constants(3), tmp_path / "a") as again:
        assert have_equal_buffers(again.model, with_constants(1))


def test_tables_caches_and_class_weights_are_not_downloaded() -> None:
    def language_model(length: int, dtype: Any) -> Any:
        model = network(length)
        for layer in model:
            layer.register_buffer("causal", torch.full((256, 256), -torch.inf).triu(1))
        model.register_buffer("frequencies", (1e4 ** -torch.linspace(0, 1, 32)).to(dtype))
        model.register_buffer("rotary", torch.arange(40_000.0).cos() * (1 + length * 1e-7))
        model.register_buffer("positions", torch.arange(length).expand(1, -1))
        model.register_buffer("key_cache", torch.randn(100))
        model.register_buffer("keys", torch.zeros(20_000), persistent=False)
        model[0].loss = torch.nn.CrossEntropyLoss(torch.rand(3))
        return model

    donor, offer = buffers_of(model := language_model(5, torch.bfloat16)), Offer()
    model.keys += 1
    donor.read()
    offer.snapshot = Snapshot.of(donor.values)
    newcomer = buffers_of(language_model(6, torch.float32))
    result = download_values(lambda numbers: {number: offer.read(number) for number in numbers}, newcomer.lacks)
    assert result is not None and not result[1] and not donor.have_changed
    assert len(offer.read(0)) < 2_000 and len(offer.snapshot.data) < 500_000  # one copy of the mask


def test_values_that_do_not_fit_are_ignored() -> None:
    model, other = with_constants(1), with_constants(2)
    other.waves[0, 0] = torch.nan
    values = buffers_of(other).values
    for name, change in ("order", {"size": 8}), ("mask", {"dtype": "nonsense"}), ("phases", {"shape": (5, 1)}):
        values[name] = replace(values[name][0], **change), values[name][1]
    del values["rounded"]
    buffers_of(model).write(values)
    assert have_equal_buffers(model, with_constants(1))
    assert download_values(lambda numbers: dict.fromkeys(numbers, b"\xc1"), lambda *_: True) is None


def test_private_member_offers_nothing(tmp_path: Path) -> None:
    common = CommonBuffers(buffers_of(with_constants(1)), is_private=lambda: True)
    common.begin(tmp_path)
    assert common.offer.snapshot == Snapshot()


def test_average_that_was_found_does_not_keep_a_member_from_a_swarm_without_one(tmp_path: Path) -> None:
    """Stored runs have none either."""

    class EMAModel:
        def __init__(self, model: Any) -> None:
            self.shadow_params = [parameter.detach().clone() for parameter in model.parameters()]

    with join(network(1), tmp_path / "a") as first:
        average = EMAModel(model := network(2))
        with join(model, tmp_path / "b", first.ticket) as second:
            assert second.trained_values.average.holder is average.shadow_params and second.layout == first.layout
    with join(model, tmp_path / "c") as third:
        assert len(third.exchanged_tensors) == 2 * len(average.shadow_params)
