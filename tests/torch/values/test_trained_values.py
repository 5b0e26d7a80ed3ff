"""Tests that everything a loop trains is exchanged, and that no optimizer's weight copy undoes an exchange.

Some optimizers keep a copy of the weights, such as master weights, and write it back to the model in each step.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

import gossip.torch as gossip_torch  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.loop.model import limits  # noqa: E402
from gossip.loop.model.mirror import Mirror  # noqa: E402
from gossip.rule import Rule  # noqa: E402
from gossip.torch.optim import adam  # noqa: E402
from gossip.torch.values.parameters import user_model  # noqa: E402
from gossip.torch.values.trained_values import TrainedValues  # noqa: E402
from tests.torch.small_loop import distance, join, network, step, step_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]
nn = torch.nn
optim = torch.optim


class InterpolatingOptimizer(optim.Optimizer):
    """Like a schedule-free optimizer, updates a lazily created second iterate, and moves the weights towards it."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.001})

    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["iterate"] = state.get("iterate", parameter.data) - 0.001 * parameter.grad
            parameter.data.lerp_(state["iterate"], 0.5)


class OffloadingOptimizer(optim.Optimizer):
    """Has one optimizer for each master weight, no hooks, and no weights in its state_dict."""

    def __init__(self, parameters: Any) -> None:
        self.masters = {parameter: parameter.detach().clone() for parameter in parameters}
        self.parts = [optim.Adam([master]) for master in self.masters.values()]

    param_groups = property(lambda self: [part.param_groups[0] for part in self.parts])

    def step(self) -> None:
        for (parameter, master), part in zip(self.masters.items(), self.parts, strict=True):
            master.grad = parameter.grad
            part.step()
            parameter.data.copy_(master)

    def state_dict(self) -> Any:
        return {}

    def load_state_dict(self, state: Any) -> None:
        pass


class AnchoringOptimizer:
    """Wraps an optimizer, and pulls the weights towards a saved copy of their initial values, similar to Lookahead."""

    def __init__(self, parameters: Any) -> None:
        self.optimizer = optim.SGD(parameters, 0.001)
        self.anchors = [parameter.detach().clone() for parameter in self.optimizer.param_groups[0]["params"]]

    def step(self) -> None:
        self.optimizer.step()
        for parameter, anchor in zip(self.optimizer.param_groups[0]["params"], self.anchors, strict=True):
            parameter.data.lerp_(anchor, 0.5)


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("optimizer_class", [InterpolatingOptimizer, OffloadingOptimizer, AnchoringOptimizer])
def test_peer_update_is_not_undone_by_optimizer_weight_copy(
    monkeypatch: pytest.MonkeyPatch, optimizer_class: Any, is_streamed: bool
) -> None:
    monkeypatch.setattr(limits, "STREAMED_ABOVE", 0)
    model = network()
    optimizer = optimizer_class(model.parameters())
    exchanged_model = user_model(model, optimizer, rule=Rule() if is_streamed else None)
    step(model, optimizer)
    if is_streamed:
        exchanged_model.device.check()
        exchanged_model.device.add(np.arange(4, dtype=np.int32), np.ones((4, 256), np.float32))
    else:
        mirror = Mirror(exchanged_model.tensors, 1024)
        mirror.copy += 1
        mirror.sync()
    step(model, optimizer, 3)
    for after, before in zip(model.parameters(), network().parameters(), strict=True):
        assert (after - before).mean().item() == pytest.approx(1, abs=0.4)


@pytest.mark.parametrize("base", ["SGD", "AdamW", "NAdam", "Adamax", "Adagrad", "Adadelta", "RMSprop", "Rprop"])
@pytest.mark.parametrize("steps", [1, 20])
def test_ordinary_optimizer_state_is_not_mistaken_for_weight_copy(base: str, steps: int) -> None:
    optimizer = type("Own", (getattr(optim, base),), {})((model := network()).parameters())
    step(model, optimizer, steps)
    assert not TrainedValues(model, optimizer).copies


def test_master_weights_are_updated_on_join_and_on_checkpoint_load(tmp_path: Path) -> None:
    model = network(2)
    optimizer = OffloadingOptimizer(model.parameters())
    with join(network(), tmp_path / "a") as first, join(model, tmp_path / "b", first.ticket, optimizer) as newcomer:
        step(model, optimizer, 3)
        assert distance(model, network()) < 0.1 and newcomer.saved().steps == 3
        gossip_torch.save(tmp_path / "run.pt", newcomer)
    model = network(3)
    optimizer = OffloadingOptimizer(model.parameters())
    gossip_torch.load(tmp_path / "run.pt", model, optimizer)
    step(model, optimizer)
    assert distance(model, network()) < 0.1


def test_optimizer_weight_copies_equal_the_final_model(tmp_path: Path) -> None:
    def finish(swarm: Any) -> None:
        with swarm:
            step_until(lambda: swarm.is_over, swarm)

    model = network()
    optimizer = InterpolatingOptimizer(model.parameters())
    first = join(model, tmp_path / "a", optimizer=optimizer, steps=100)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(finish, [first, join(network(), tmp_path / "b", first.ticket)]))
    assert all(torch.equal(parameter, optimizer.state[parameter]["iterate"]) for parameter in model.parameters())


def test_newcomer_that_restores_its_old_weights_is_stopped(tmp_path: Path) -> None:
    with join(network(), tmp_path / "a") as first:
        newcomer = join(network(2), tmp_path / "b", first.ticket)
        with pytest.raises(SpecError, match="from before join"), newcomer:
            newcomer.model.load_state_dict(network(2).state_dict())
            step(newcomer.model, newcomer.optimizer)
        first.catch_up(1.0)
        assert distance(first.model, network()) < 0.05


def test_newcomer_that_clips_its_weights_is_not_stopped(tmp_path: Path) -> None:
    with join(network(), tmp_path / "a") as first, join(network(2), tmp_path / "b", first.ticket) as newcomer:
        for _ in range(15):
            step(newcomer.model, newcomer.optimizer)
            for parameter in newcomer.model.parameters():
                parameter.data.clamp_(-0.01, 0.01)
        assert newcomer.saved().steps == 15


def test_parameters_outside_the_model_are_exchanged_and_saved(tmp_path: Path) -> None:
    a, b, c = map(network, (1, 2, 3))
    with (
        join(a[1:], tmp_path / "a", optimizer=optim.Adam(a.parameters())) as first,
        join(b[1:], tmp_path / "b", first.ticket, optim.Adam(b.parameters())),
    ):
        assert distance(a, b) < 0.05
        gossip_torch.save(tmp_path / "run.pt", first)
    gossip_torch.load(tmp_path / "run.pt", c[1:], optim.Adam(c.parameters()))
    assert distance(a, c) < 0.05


def test_swarm_without_outside_parameters_admits_a_member_with_a_warning(tmp_path: Path) -> None:
    """Swarms started by versions up to 0.5.0 exchange no parameters outside the model."""
    model = network(2)
    optimizer = optim.Adam(model.parameters())
    with (
        join(network()[1:], tmp_path / "a") as first,
        pytest.warns(match="does not exchange 2 of the optimizer's tensors"),
        join(model[1:], tmp_path / "b", first.ticket, optimizer),
    ):
        step(model, optimizer)


def model_with_frozen_target() -> Any:
    """Return a trained network together with a frozen target network, as in reinforcement learning."""
    return nn.ModuleList([network(), network().requires_grad_(False)])


def test_changed_frozen_parameters_reach_late_joiners(tmp_path: Path) -> None:
    model = model_with_frozen_target()
    with join(model, tmp_path / "a") as first:
        model[1][0].weight.data.mul_(2)
        step(model[0], first.optimizer)
        with join(model_with_frozen_target(), tmp_path / "b", first.ticket) as newcomer:
            assert distance(newcomer.model[1], model[1]) < 0.05


def test_member_rejoins_when_frozen_parameters_changed_just_before_save(tmp_path: Path) -> None:
    model = model_with_frozen_target()
    with join(model, tmp_path / "a") as first:
        model[1][0].weight.data.mul_(2)
        gossip_torch.save(tmp_path / "run.pt", first)
    model = model_with_frozen_target()
    optimizer = optim.AdamW(model.parameters())
    with join(model, tmp_path / "a", gossip_torch.load(tmp_path / "run.pt", model, optimizer), optimizer) as rejoined:
        assert rejoined.key == first.key


def test_dtype_casts_adapter_merges_and_tied_weights_do_not_count_as_frozen_changes() -> None:
    model = model_with_frozen_target()
    model[1][3].weight.data = model[0][3].weight.data
    optimizer = optim.Adam(model.parameters())
    frozen = TrainedValues(model, optimizer).frozen
    step(model[0], optimizer)
    model[1][0].bfloat16().weight.add_(0.01).sub_(0.01)
    frozen.check()
    assert not frozen.changed


def test_load_accepts_keys_that_a_quantized_layer_only_saves(tmp_path: Path) -> None:
    def quantized(scale: float) -> Any:
        model = network()
        model[0]._register_state_dict_hook(lambda _, state, *__: state.update({"0.weight.scale": torch.tensor(scale)}))
        return model

    with join(quantized(1.0), tmp_path / "a") as swarm:
        gossip_torch.save(tmp_path / "run.pt", swarm)
    assert gossip_torch.load(tmp_path / "run.pt", swarm.model, swarm.optimizer) is not None
    with pytest.raises(SpecError, match=r"another 0\.weight\.scale"):
        gossip_torch.load(tmp_path / "run.pt", quantized(2.0), swarm.optimizer)


@pytest.mark.parametrize(("name", "is_adam"), [("NAdam", True), ("RAdam", True), ("Adamax", False), ("RMSprop", False)])
def test_adam_is_recognised_by_its_moments(name: str, is_adam: bool) -> None:
    assert bool(adam.find_adam_optimizers([getattr(optim, name)(network().parameters())])) == is_adam


def test_quantized_second_moments_are_averaged() -> None:
    """The state is in bitsandbytes's format: one byte for each value, and one scale for every 256 values."""
    model = nn.Linear(150, 2, bias=False)
    optimizer = optim.Adam(model.parameters())
    codes = torch.full((2, 150), 255, dtype=torch.uint8)
    levels = torch.linspace(0, 1, 256)
    optimizer.state[model.weight] = {
        "step": 9, "exp_avg": codes * 0, "qmap1": levels, "absmax1": torch.ones(2),
        "exp_avg_sq": codes, "qmap2": levels, "absmax2": torch.tensor([1.0, 2.0]),
    }  # fmt: skip
    mirror = Mirror(user_model(model, optimizer).second_moments, 512)
    mirror.copy[0] *= 5
    mirror.sync()
    second_moments = adam.adam_moments([optimizer], with_quantized=True)[model.weight].second_moments().view(-1)
    assert second_moments[[0, 1, 299]].tolist() == pytest.approx([5, 1, 2])
    assert not adam.adam_moments([optimizer], with_quantized=False)


def test_average_that_has_not_begun_gives_a_peer_no_starting_weights(tmp_path: Path) -> None:
    """Members reach the step at which an average begins at different times."""
    models = network(), network()
    begun, waiting = (optim.swa_utils.AveragedModel(model) for model in models)
    with (
        join(models[0], tmp_path / "first", average=begun) as first,
        join(models[1], tmp_path / "second", first.ticket, average=waiting) as second,
    ):

        def step_both(times: int) -> None:
            for _ in range(times):
                step(first.model, first.optimizer)
                step(second.model, second.optimizer)
                time.sleep(0.002)

        step_both(150)
        trained = distance(models[0], network())
        begun.update_parameters(models[0])
        step_both(100)
        assert distance(begun.module, network()) > 0.9 * trained
        assert distance(waiting.module, models[1]) < 0.1 * trained


def test_average_stops_following_the_model_at_its_first_update(tmp_path: Path) -> None:
    average = optim.swa_utils.AveragedModel(model := network())
    with join(model, tmp_path, average=average) as swarm:
        step(model, swarm.optimizer, 3)
        assert distance(average.module, model) == 0
        average.update_parameters(model)
        weights = model[0].weight.detach().clone()
        step(model, swarm.optimizer, 3)
        assert torch.equal(average.module[0].weight, weights)
        assert not torch.equal(model[0].weight, weights)
