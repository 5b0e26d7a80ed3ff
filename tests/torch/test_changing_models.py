"""Tests training loops that unfreeze layers, use several optimizers, or have buffers. Skipped without PyTorch."""

import math
import threading
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

import gossip.torch as gossip_torch  # noqa: E402
from gossip.errors import GossipError  # noqa: E402
from gossip.loop.model.mirror import Mirror  # noqa: E402
from gossip.torch.instances import classes_named  # noqa: E402
from gossip.torch.ranks import member as ranks  # noqa: E402
from gossip.torch.values import transfers  # noqa: E402
from gossip.torch.values.parameters import user_model  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
nn = torch.nn
X = torch.rand(64, 8, generator=torch.Generator().manual_seed(1))
Y = X[:, :1] * X[:, 1:2] * 4


def pretrained(seed: int = 1) -> Any:
    """Return a model whose layers 0 and 2 are frozen."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))
    model[:4].requires_grad_(False)
    return model


def adam(model: Any) -> Any:
    return torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], lr=0.003)


def join(model: Any, folder: Path, ticket: Any = "", optimizer: Any = None, steps: int = 10**6, **options: Any) -> Any:
    location = {"listen": "tcp://127.0.0.1:0", "folder": folder}
    return gossip_torch.join(model, optimizer or adam(model), ticket, steps=steps, **location, **options)


def step(swarm: Any) -> None:
    (swarm.model(X) - Y).square().mean().backward()
    swarm.optimizer.step()
    swarm.optimizer.zero_grad()
    time.sleep(0.003)


def unfreeze(swarm: Any, layer: int) -> None:
    swarm.optimizer.add_param_group({"params": swarm.model[layer].requires_grad_(True).parameters()})


def step_until(condition: Callable[[], Any], *members: Any) -> None:
    deadline = time.perf_counter() + 60
    while not condition():
        assert time.perf_counter() < deadline
        for member in members:
            step(member)


def distance(first_layer: Any, other: Any) -> float:
    return float((first_layer.weight - other.weight).detach().abs().max())


def test_members_agree_when_unfreezing_at_different_times(tmp_path: Path) -> None:
    """All members end with the same model, and layer 0, which no member unfreezes, is unchanged.

    Two members unfreeze layer 2 at 10 % and 30 % of the run. The third member never unfreezes it.
    """
    first = join(pretrained(), tmp_path / "0", steps=1_200, scaling="none")  # each member makes a third of the steps
    members = [first, *(join(pretrained(), tmp_path / name, first.ticket, scaling="none") for name in "12")]
    barrier = threading.Barrier(3, timeout=120)

    def train_until(progress: float, swarm: Any) -> None:
        while not swarm.is_over and swarm.progress < progress:
            step(swarm)

    def wait_for_restart(swarm: Any) -> None:
        """Wait, without making steps, until the node has restarted to exchange the layer, and has found its peers."""
        deadline = time.perf_counter() + 60
        while not (swarm._model.frozen.unfrozen and swarm.members == 3):
            assert time.perf_counter() < deadline
            swarm.catch_up(1.0)
            time.sleep(0.01)

    def train(swarm: Any, unfreezes_at: float | None) -> None:
        barrier.wait()
        with swarm:
            if unfreezes_at is not None:
                train_until(unfreezes_at, swarm)
                unfreeze(swarm, 2)
            train_until(0.4, swarm)
            wait_for_restart(swarm)
            barrier.wait()  # otherwise one member could finish the run while the others restart
            train_until(math.inf, swarm)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(train, members, (0.1, 0.3, None)))
    before = pretrained()
    for member in members:
        moved = distance(member.model[2], before[2])
        assert moved > 0.05 and distance(member.model[2], first.model[2]) < 0.1 * moved
        assert distance(member.model[0], before[0]) == 0
        member.optimizer.state_dict()


@pytest.mark.soak
def test_newcomers_and_resumed_members_get_unfrozen_layer(tmp_path: Path) -> None:
    """The newcomer's layer may be still frozen, already unfrozen, or loaded from a checkpoint."""
    with join(pretrained(), tmp_path / "a") as first:
        unfreeze(first, 2)
        step_until(lambda: distance(first.model[2], pretrained()[2]) > 0.1, first)
        first.catch_up(1.0)
        unfrozen, restored = pretrained(), pretrained()
        unfrozen[2].requires_grad_(True)
        restored.load_state_dict(first.model.state_dict())
        for name, model in ("b", pretrained()), ("c", unfrozen), ("d", restored):
            with join(model, tmp_path / name, first.ticket) as newcomer:
                assert distance(model[2], first.model[2]) < 0.05
                with newcomer.mean() as model_count:
                    assert model_count == 2
        with pytest.raises(GossipError, match="not the swarm's: the local model has frozen parameters"):
            join(pretrained(seed=2), tmp_path / "e", first.ticket)
        gossip_torch.save(tmp_path / "run.pt", first)
    with join(first.model, tmp_path / "a", optimizer=first.optimizer) as rejoined:
        assert rejoined.key == first.key, "rerunning a notebook cell must rejoin as the same member"
    member = gossip_torch.load(tmp_path / "run.pt", first.model, first.optimizer)
    with join(first.model, tmp_path / "a", member, first.optimizer) as rejoined:
        assert rejoined.key == first.key and rejoined.layout == first.layout


def test_a_model_that_was_never_frozen_is_refused(tmp_path: Path) -> None:
    """Admitting a fully trainable model would force all members to exchange their frozen backbones."""
    with (
        join(pretrained(), tmp_path / "a") as first,
        pytest.raises(GossipError, match=r"the local model has 0\.weight"),
    ):
        join(pretrained().requires_grad_(True), tmp_path / "b", first.ticket)


def test_model_description_matches_released_versions() -> None:
    """The description must not change, because it is compared with those of stored runs."""
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model.register_buffer("waves", torch.ones(3))
    model[0].weight.data = torch.tensor([[0.1, 0.2], [0.3, 0.4]])
    model[0].bias.data = torch.tensor([0.5, 0.6])
    model[0].requires_grad_(False)
    assert user_model(model, adam(model)).names == (
        "1.weight 2", "1.bias 2", "1.running_mean 2", "1.running_var 2", "frozen parameters 8ccdb5935892d0b6",
    )  # fmt: skip


@pytest.mark.parametrize("types", [(torch.bfloat16, torch.float16), (torch.float16, torch.float32)])
def test_frozen_backbone_matches_across_dtypes(tmp_path: Path, types: tuple[Any, Any]) -> None:
    def with_backbone_dtype(dtype: Any, seed: int = 1) -> Any:
        model = pretrained(seed)
        model[:4].to(dtype)
        return model

    with join(with_backbone_dtype(types[0]), tmp_path / "a") as first:
        for _ in range(2):  # the second time, it rejoins
            with join(with_backbone_dtype(types[1]), tmp_path / "b", first.ticket) as other:
                assert other.members == 2
        with pytest.raises(GossipError, match="frozen parameters"):
            join(with_backbone_dtype(types[1], seed=2), tmp_path / "c", first.ticket)


def test_adamw_over_a_part_of_the_model_can_be_saved(tmp_path: Path) -> None:
    model = pretrained().requires_grad_(True)
    with join(model, tmp_path / "a", optimizer=adam(model[4])) as swarm:
        step(swarm)
        gossip_torch.save(tmp_path / "run.pt", swarm)
    assert len(swarm.optimizer.state_dict()["state"]) == 2


def test_several_optimizers_are_scaled_counted_and_saved(tmp_path: Path) -> None:
    model = pretrained().requires_grad_(True)
    optimizers = [adam(model[:4]), adam(model[4])]
    rates = []
    with join(model, tmp_path / "a", optimizer=optimizers) as swarm:
        swarm._trainer.policy.controls = swarm._trainer.policy.controls._replace(rate=0.5)
        assert swarm.step_share == 0.5
        for opt in optimizers:
            opt.register_step_pre_hook(lambda stepped, *_: rates.append(stepped.param_groups[0]["lr"]))
        model(X).sum().backward()
        for opt in optimizers:
            opt.step()
        assert rates == [0.0015, 0.0015] and swarm._trainer.steps == 1
        gossip_torch.save(tmp_path / "run.pt", swarm)
    fresh = [adam(model[:4]), adam(model[4])]
    gossip_torch.load(tmp_path / "run.pt", model, fresh)
    assert [len(opt.state) for opt in fresh] == [4, 2]


def test_sync_keeps_pending_backward_pass_valid() -> None:
    """In a GAN the generator's graph is made before the discriminator's step, and used after it."""
    model = pretrained().requires_grad_(True)
    mirror = Mirror(user_model(model, adam(model)).tensors, 1536)
    pending_loss = model(X).sum()
    mirror.copy[:] += 0.001
    mirror.sync()
    pending_loss.backward()
    assert all(parameter.grad is not None for parameter in model.parameters())


def model_with_buffers(seed: int) -> Any:
    """Return a model with the random buffer "waves", and with buffers that may differ between members.

    The buffers that may differ are a loss's class weights, a counter, and the vectors of spectral normalisation.
    """
    torch.manual_seed(seed)
    model = nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(8, 4)), nn.Linear(4, 1))
    model[1].loss = nn.CrossEntropyLoss(torch.rand(3))
    model.register_buffer("count", torch.tensor(seed))
    model.register_buffer("waves", torch.randn(32, 64))
    return model


def test_shared_buffers_are_averaged_like_parameters(tmp_path: Path) -> None:
    shared = {"shared_buffers": ["waves"]}
    with (
        join(model_with_buffers(1), tmp_path / "d", **shared) as first,
        join(model_with_buffers(2), tmp_path / "e", first.ticket, **shared) as other,
    ):
        assert torch.allclose(first.model.waves, other.model.waves, atol=0.03)
    with pytest.raises(GossipError, match="expected a list of names from"):
        join(model_with_buffers(1), tmp_path / "f", shared_buffers=["count"])


def test_search_for_classes_neither_hashes_nor_compares_them() -> None:
    unhashable = type("Comparing", (type,), {"__eq__": lambda *_: 1 / 0})("Unhashable", (), {})
    (found,) = classes_named({"Unhashable"})
    assert found is unhashable


def test_join_accepts_buffers_and_frozen_parameters_of_any_kind(tmp_path: Path) -> None:
    model = pretrained()
    with torch.inference_mode():
        model[0] = nn.Linear(8, 32).requires_grad_(False)
    buffers = torch.eye(3).bool(), torch.eye(3).to_sparse(), torch.ones(3) * 1j, torch.full((2,), -torch.inf), X[:0]
    for number, buffer in enumerate(buffers):
        model.register_buffer("b" * (1 + number), buffer)
    with warnings.catch_warnings(action="error"), join(model, tmp_path / "a") as swarm:
        swarm.optimizer.step()


def test_pinned_memory_ignores_the_default_device_and_type(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pinning needs a GPU, so the test drops the argument `pin_memory`."""
    empty = torch.empty
    monkeypatch.setattr(torch, "empty", lambda *shape, pin_memory, **options: empty(*shape, **options))
    torch.set_default_dtype(torch.bfloat16)
    try:
        with torch.device("meta"):
            pinned = transfers.new_buffer(3, is_pinned=True)
    finally:
        torch.set_default_dtype(torch.float32)
    assert pinned.dtype == "float32" and pinned.shape == (3,)


def test_message_device_is_model_device_with_nccl() -> None:
    """The device "meta" stands in for a GPU."""
    model = nn.Linear(2, 2, device="meta")
    assert ranks.message_device(model, "nccl") == torch.device("meta")
    assert ranks.message_device(model, "gloo") is None
