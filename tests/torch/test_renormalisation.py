"""Tests batch renormalisation (Ioffe 2017), in PyTorch and in gossip's own Numba kernels. Skipped without PyTorch.

The members of a swarm switch it on when their data are non-IID. Its strength ranges from 0 (plain BatchNorm) to 1
(outputs as if normalised with the running statistics). It works by replacing a layer's class with a subclass.
"""

import copy
import pickle
import time
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from torch.utils.checkpoint import checkpoint  # noqa: E402

import gossip.torch as gossip_torch  # noqa: E402
from gossip.builtin.models.layout import named_parameters  # noqa: E402
from gossip.builtin.spec.experiment import from_table  # noqa: E402
from gossip.builtin.training.building import build_experiment_model  # noqa: E402
from gossip.torch.renormalisation import Renormalisation  # noqa: E402
from gossip.torch.swarm import hook_steps  # noqa: E402
from tests.torch import small_loop  # noqa: E402
from tests.torch.fork_server import ForkServer  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
nn = torch.nn


@pytest.mark.soak_except("False-True", "False-False")
@pytest.mark.parametrize("affine", [True, False])
@pytest.mark.parametrize("is_compiled", [False, True])
def test_renormalised_training_output_matches_eval_output(affine: bool, is_compiled: bool) -> None:
    torch.manual_seed(1)
    layer = nn.BatchNorm2d(3, affine=affine)
    inputs = 1.5 * torch.randn(8, 3, 4, 4) + 2
    run_forward = torch.compile(layer, backend="aot_eager") if is_compiled else layer
    assert abs(float(run_forward(inputs).detach().mean())) < 1e-4
    plain = copy.deepcopy(layer)
    Renormalisation(layer).set_strength(1.0)
    assert torch.allclose(run_forward(inputs), plain.eval()(inputs), atol=1e-4)
    plain.train()(inputs)
    assert all(torch.allclose(tensor, plain.state_dict()[name]) for name, tensor in layer.state_dict().items())


def test_changing_strength_does_not_recompile() -> None:
    layer = nn.BatchNorm1d(3, momentum=0.0)
    inputs = 1.5 * torch.randn(32, 3) + 2
    graphs = []
    fully_renormalised = layer.eval()(inputs)
    plain = layer.train()(inputs)
    run_forward = torch.compile(layer, backend=lambda graph, _: graphs.append(graph) or graph)
    renormalisation = Renormalisation(layer)
    for strength in (0.1, 0.35, 0.8, 1.0):
        renormalisation.set_strength(strength)
        assert torch.allclose(run_forward(inputs), plain.lerp(fully_renormalised, strength), atol=1e-4)
    assert len(graphs) == 1


def test_state_keeps_its_address_between_steps() -> None:
    """torch.compile would record a CUDA graph for each address."""
    layer = nn.BatchNorm1d(3)
    renormalisation = Renormalisation(layer)
    renormalisation.set_strength(0.5)
    state = layer._gossip_state
    layer(torch.randn(8, 3))
    renormalisation.set_strength(1.0)
    assert layer._gossip_state is state and state[:2].isnan().all() and (state[2] == 1).all()


def test_copies_use_original_class_and_notice_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Sequential(nn.BatchNorm1d(2))
    renormalisation = Renormalisation(model)
    for is_on in (True, False, True):
        renormalisation.set_strength(float(is_on))
        assert (type(model[0]) is nn.BatchNorm1d) != is_on
    assert type(copy.deepcopy(model)[0]) is type(pickle.loads(pickle.dumps(model))[0]) is nn.BatchNorm1d
    assert capsys.readouterr().err.count("renormalise=False") == 1


class WithActivation(nn.BatchNorm1d):
    """Calls `functional.batch_norm` directly, as timm's layers do."""

    def forward(self, x):
        means = self.running_mean
        variances = self.running_var
        return nn.functional.batch_norm(x, means, variances, self.weight, self.bias, self.training).relu()


class Shifted(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x + 0.5)


@pytest.mark.parametrize("layer_class", [WithActivation, Shifted])
@pytest.mark.parametrize("is_compiled", [False, True])
def test_layers_with_their_own_forward_are_renormalised(layer_class: type, is_compiled: bool) -> None:
    layer = layer_class(3)
    inputs = 1.5 * torch.randn(32, 3) + 1
    Renormalisation(layer).set_strength(1.0)
    run_forward = torch.compile(layer, backend="eager", fullgraph=True) if is_compiled else layer
    assert torch.allclose(run_forward(inputs), layer_class(3).eval()(inputs), atol=1e-4)


@pytest.mark.parametrize("layer_class", [nn.BatchNorm1d, WithActivation])
@pytest.mark.parametrize("is_reentrant", [False, True])
def test_checkpointing_gives_the_same_gradients(layer_class: type, is_reentrant: bool) -> None:
    """Two forward passes and another optimizer's step come before the backward pass."""
    gradients = []
    for run_forward in lambda model, x: model(x), lambda model, x: checkpoint(model, x, use_reentrant=is_reentrant):
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(3, 8), layer_class(8), nn.Tanh(), nn.Linear(8, 1))
        model_optimizer, other = (torch.optim.SGD(module.parameters()) for module in (model, nn.Linear(1, 1)))
        # The callback returns the learning rate factor and the strength of renormalisation.
        with hook_steps(model, [model_optimizer, other], lambda: (1.0, 1.0), None):
            model_optimizer.step()
            assert type(model[1]) is not layer_class
            loss = sum(run_forward(model, x).square().mean() for x in 2 * torch.randn(2, 16, 3, requires_grad=True) + 1)
            other.step()
            loss.backward()
        gradients.append([parameter.grad for parameter in model.parameters()])
    torch.testing.assert_close(*gradients)


@pytest.mark.parametrize("layer_class", [nn.BatchNorm1d, WithActivation])
@pytest.mark.parametrize("convert", [torch.jit._script.script, torch.fx.symbolic_trace])
def test_renormalised_model_can_be_scripted_and_traced(layer_class: type, convert) -> None:
    """The latest PyTorch has TorchScript only under this private name; those before it have `torch.jit.script`."""
    model = nn.Sequential(layer_class(3))
    inputs = torch.randn(8, 3) + 1
    renormalisation = Renormalisation(model)
    renormalisation.set_strength(1.0)
    convert(model)(inputs)
    renormalisation.set_strength(1.0)
    assert torch.allclose(convert(model.eval())(inputs), expected := model(inputs))
    renormalisation.set_strength(1.0)
    assert torch.allclose(model.train()(inputs), expected, atol=1e-4)


def test_later_changes_to_layer_settings_are_respected() -> None:
    layer = nn.BatchNorm1d(3)
    inputs = torch.randn(2, 8, 3) + 1
    Renormalisation(layer).set_strength(1.0)
    torch.optim.swa_utils.update_bn(inputs, layer)
    layer.track_running_stats = False
    assert torch.equal(layer(inputs[0]), nn.BatchNorm1d(3)(inputs[0]))
    assert torch.allclose(layer.running_mean, inputs.mean((0, 1)))


def test_notice_counts_unsupported_layers(capsys: pytest.CaptureFixture[str]) -> None:
    layers = nn.BatchNorm1d(2), nn.SyncBatchNorm(2), nn.BatchNorm1d(2, momentum=None), nn.BatchNorm1d(2).eval()
    Renormalisation(nn.Sequential(*layers)).set_strength(1.0)
    assert "2 of the 3 layers cannot" in capsys.readouterr().err


@pytest.mark.parametrize("divides_data", [False, True])
def test_notice_is_not_for_members_that_divide_one_dataset(
    divides_data: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 1))
    with small_loop.join(model, tmp_path) as swarm:
        if divides_data:
            swarm.sampler(range(100))
        monkeypatch.setattr(type(swarm._trainer), "step_controls", lambda trainer: (1.0, 1.0))
        small_loop.step(model, swarm.optimizer)
    assert ("seem non-IID" in capsys.readouterr().err) != divides_data


def test_kernel_gradients_match_pytorch() -> None:
    layers = ["dense 4", "batchnorm", "relu", "dense classes"]
    experiment = from_table({"name": "t", "data": {"recipe": "mnist"}, "model": {"layers": layers}})
    model = build_experiment_model(experiment)
    rng = np.random.default_rng(1)
    x = model.init(1)
    kernel_tensors = list(named_parameters(x, model.layout).values())
    for tensor in (*kernel_tensors[2:4], *kernel_tensors[6:]):  # BatchNorm's scales, biases, means and variances
        tensor[:] = rng.uniform(0.5, 2.0, 4)
    images, labels = rng.integers(0, 128, (20, 28, 28, 1), np.uint8), rng.integers(0, 10, 20, np.uint16)
    gradient = np.zeros_like(x)
    loss = model.loss_and_grad_renormalised(x, images, labels, gradient)
    assert loss != pytest.approx(model.loss_and_grad(x, images, labels, np.zeros_like(x)), rel=1e-3)
    torch_model = nn.Sequential(nn.Linear(784, 4), nn.BatchNorm1d(4), nn.ReLU(), nn.Linear(4, 10))
    torch_tensors = [*torch_model.parameters(), torch_model[1].running_mean, torch_model[1].running_var]
    for tensor, values in zip(torch_tensors, kernel_tensors, strict=True):
        tensor.data.copy_(torch.tensor(values).view_as(tensor))
    Renormalisation(torch_model).set_strength(1.0)
    inputs = torch.tensor(images.reshape(20, -1) * model._scale + model._shift)
    expected = nn.functional.cross_entropy(torch_model(inputs), torch.tensor(labels.astype(np.int64)))
    expected.backward()
    assert loss == pytest.approx(expected.item(), rel=1e-4)
    for tensor, kernel_gradient in zip(torch_tensors, named_parameters(gradient, model.layout).values(), strict=True):
        if tensor.grad is not None:
            assert kernel_gradient.ravel() == pytest.approx(tensor.grad.numpy().ravel(), abs=1e-4)


def test_non_iid_data_enable_renormalisation_until_exit(tmp_path: Path) -> None:
    torch.manual_seed(1)
    models = [nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 2)) for _ in range(2)]

    def member(number: int, ticket: str = "", **options: object):
        optimizer = torch.optim.AdamW(models[number].parameters(), lr=1e-4)
        folder = tmp_path / f"{number}"
        return gossip_torch.join(
            models[number], optimizer, ticket, listen="tcp://127.0.0.1:0", folder=folder, **options
        )

    with member(0, steps=10**9) as first, member(1, first.ticket, renormalise=False) as second:
        inputs = torch.randn(32, 8)
        deadline = time.perf_counter() + 60.0
        while type(models[0][1]) is nn.BatchNorm1d or not second.is_non_iid:
            assert time.perf_counter() < deadline
            for label, swarm in enumerate((first, second)):
                nn.functional.cross_entropy(swarm.model(inputs), (inputs[:, 0] > 0).long() ^ label).backward()
                swarm.optimizer.step()
                swarm.optimizer.zero_grad()
            time.sleep(0.005)
        second.optimizer.step()
        assert type(models[1][1]) is nn.BatchNorm1d
        assert first.optimizer.param_groups[0]["lr"] == 1e-4
    assert type(models[0][1]) is nn.BatchNorm1d


# The script of one rank. Its arguments are the ticket, the run folder and the rank.
RANK = """
import sys, time, torch, gossip.torch as gossip
from torch import distributed, nn
distributed.init_process_group("gloo", f"file://{sys.argv[2]}.store", rank=int(sys.argv[3]), world_size=2)
torch.manual_seed(distributed.get_rank())
module = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 2))
model = nn.parallel.DistributedDataParallel(module)
inputs = torch.randn(32, 8)
renormalised = 0
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
with gossip.join(model, optimizer, sys.argv[1], folder=sys.argv[2], listen="tcp://127.0.0.1:0") as swarm:
    while renormalised < 30:
        nn.functional.cross_entropy(model(inputs), (inputs[:, 0] > 0).long()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if type(module[1]) is not nn.BatchNorm1d:
            renormalised += 1
        time.sleep(0.005)
    weights = module[3].weight[0].tolist()
print([int(type(module[1]) is nn.BatchNorm1d), *weights], flush=True)
distributed.destroy_process_group()
"""


@pytest.mark.soak
@pytest.mark.usefixtures("patient")
def test_all_ranks_switch_in_the_same_step_and_stay_equal(forks: ForkServer, tmp_path: Path) -> None:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    inputs = torch.randn(32, 8)
    with gossip_torch.join(model, optimizer, steps=10**9, listen="tcp://127.0.0.1:0", folder=tmp_path / "a") as swarm:
        ranks = [forks.start(RANK, tmp_path, swarm.ticket, str(tmp_path / "b"), rank) for rank in "01"]
        deadline = time.perf_counter() + 120.0
        has_seen_peer = False
        while not has_seen_peer or swarm.members > 1:
            assert time.perf_counter() < deadline
            has_seen_peer |= swarm.members > 1
            nn.functional.cross_entropy(model(inputs), (inputs[:, 0] < 0).long()).backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.005)
    first, second = (rank.read_json() for rank in ranks)
    assert first[0] == 1, "the layer must be a plain BatchNorm1d after leaving the swarm"
    assert first == second
