"""Tests `gossip.torch`: joining, the flat vector, the sampler and checkpoints. Skipped without PyTorch.

Exchanges change a flat CPU copy of the model, the mirror, which is synced with the tensors in buckets.
"""

import itertools
import socket
import threading
import time
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

import gossip.torch as gossip_torch  # noqa: E402
from gossip.errors import GossipError  # noqa: E402
from gossip.loop.model.mirror import Mirror  # noqa: E402
from gossip.swarm.mixing.second_moments import STEP_MAX  # noqa: E402
from gossip.swarm.net.tickets import parse_ticket  # noqa: E402
from gossip.torch.values.parameters import user_model  # noqa: E402
from gossip.torch.values.tensors import Tensors  # noqa: E402
from tests.torch.fork_server import ForkServer  # noqa: E402
from tests.torch.lockstep import wait_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]


def make_model(seed: int) -> Any:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(2, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))


def join(model: Any, folder: Path, ticket: str = "", **options: Any) -> Any:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    swarm = gossip_torch.join(model, optimizer, ticket, listen="tcp://127.0.0.1:0", folder=folder, **options)
    return swarm, optimizer


def train(swarm: Any, optimizer: Any, model: Any, side: float) -> None:
    """Learn y = x0 + x1 from samples whose x0 has the sign of `side`."""
    generator = torch.Generator().manual_seed(int(side) + 5)
    with swarm:
        while not swarm.is_over:
            x = torch.rand(32, 2, generator=generator)
            x[:, 0] *= side
            loss = ((model(x).squeeze() - x.sum(1)) ** 2).mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            swarm.log(loss=loss)


@pytest.mark.soak
@pytest.mark.parametrize("short_intervals", [None])  # turns that fixture off, to test the shipped intervals
def test_two_members_learn_from_disjoint_data(tmp_path: Path) -> None:
    models = make_model(1), make_model(2)
    first, optimizer = join(models[0], tmp_path / "a", steps=1_500)
    other, second_optimizer = join(models[1], tmp_path / "b", first.ticket)
    thread = threading.Thread(target=train, args=(other, second_optimizer, models[1], -1.0))
    thread.start()
    train(first, optimizer, models[0], 1.0)
    thread.join(60.0)
    x = torch.rand(500, 2, generator=torch.Generator().manual_seed(1))
    x[::2, 0] *= -1
    for model in models:
        model.eval()
        with torch.no_grad():
            assert ((model(x).squeeze() - x.sum(1)) ** 2).mean() < 0.05


def test_join_refuses_invalid_arguments(tmp_path: Path) -> None:
    model = make_model(1)
    with pytest.raises(GossipError, match="steps: expected the number"):
        join(model, tmp_path / "a")
    with pytest.raises(GossipError, match="steps: expected the number"):
        gossip_torch.join(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            None,
            steps=None,
            # None is what argparse gives for an omitted ticket and step count.
        )
    frozen = make_model(1).requires_grad_(False)
    with pytest.raises(GossipError, match="no parameters that require a gradient"):
        gossip_torch.join(frozen, torch.optim.SGD(model.parameters(), lr=0.1), steps=10)
    swarm, _ = join(model, tmp_path / "a", steps=1_000)
    with swarm:
        with pytest.raises(GossipError, match="in a swarm already"):
            join(model, tmp_path / "b", steps=10)
        with pytest.raises(
            GossipError, match=r"the local model has 0.weight 16x3, but the swarm's model has 0.weight 16x2"
        ):
            join(torch.nn.Sequential(torch.nn.Linear(3, 16)), tmp_path / "b", swarm.ticket)


def test_replacing_layer_after_join_raises_error(tmp_path: Path) -> None:
    """The new layer would silently be left out of exchanges."""
    model = make_model(1)
    swarm, optimizer = join(model, tmp_path / "a", steps=1_000)
    with pytest.raises(GossipError, match="other parameters than when it joined"), swarm:
        model[0] = torch.nn.Linear(2, 16)
        for _ in range(50):
            optimizer.step()


def describe(model: Any) -> tuple[str, ...]:
    return user_model(model, torch.optim.AdamW(model.parameters())).names


class Sam(torch.optim.Optimizer):
    """Mimics the usual implementation of SAM (Foret et al. 2021), whose own `step` is never called."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"rho": 0.05})
        self.base_optimizer = torch.optim.SGD(self.param_groups, lr=0.01)

    def second_step(self) -> None:
        self.base_optimizer.step()


def test_steps_of_a_base_optimizer_are_counted(tmp_path: Path) -> None:
    """If these steps were not counted, the run would never end."""
    network = torch.nn.Linear(2, 1)
    optimizer = Sam(network.parameters())
    with gossip_torch.join(network, optimizer, steps=3, listen="tcp://127.0.0.1:0", folder=tmp_path / "run") as swarm:
        for _ in range(3):
            network(torch.ones(4, 2)).sum().backward()
            optimizer.second_step()
        assert swarm._trainer.steps == 3


def test_batch_norm_statistics_are_exchanged() -> None:
    """Running means are exchanged, constants and counters are not."""
    names = describe(torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3)))
    assert names == ("0.weight 3x2", "0.bias 3", "1.weight 3", "1.bias 3", "1.running_mean 3", "1.running_var 3")


def test_statistics_do_not_share_a_block_with_weights() -> None:
    """A block is quantized relative to its largest value, and a variance may be a thousand times a bias."""
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))
    flat_tensors = user_model(model, torch.optim.AdamW(model.parameters())).tensors
    assert [bucket.start for bucket in flat_tensors.buckets] == [0, 256]


def test_user_model_locates_running_means_and_variances() -> None:
    """Averaging needs both positions, because it increases a running variance by the squared shift of its mean."""
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    result = user_model(model, torch.optim.AdamW(model.parameters()))
    assert result.running_variances == [(slice(256, 259), slice(259, 262)), (slice(262, 264), slice(264, 266))]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_stale_update_keeps_running_variance_positive(dtype: Any) -> None:
    """An update may at most halve a running variance.

    Without this bound, syncs with non-IID data would often give a negative variance, and so NaN outputs.
    """
    model = torch.nn.BatchNorm1d(2, dtype=dtype)
    mirror = Mirror(user_model(model, torch.optim.AdamW(model.parameters())).tensors, 512)
    # An exchange lowers both means and both variances. Meanwhile, training lowers the first variance too.
    mirror.copy[256:260] -= 0.375
    model.running_var[0] = 0.25
    mirror.sync()
    assert model.running_var.tolist() == mirror.copy[258:260].tolist() == [0.125, 0.625]
    assert model.running_mean.tolist() == [-0.375, -0.375]


def test_small_tensors_share_a_bucket() -> None:
    """Copying small tensors one by one would be slow: each copy takes 0.1 ms, and a small network's step only 4 ms."""
    tensors = [torch.zeros(3), torch.zeros(4, 2, 5, 5).to(memory_format=torch.channels_last), torch.zeros(())]
    tensors += [torch.zeros(300_000), torch.zeros(7, dtype=torch.bfloat16), torch.zeros(2, dtype=torch.bfloat16)]
    flat_tensors = Tensors(lambda: tensors)
    assert [bucket.stop - bucket.start for bucket in flat_tensors.buckets] == [204, 262_144, 37_856, 9]
    mirror = Mirror(flat_tensors, 300_288)
    mirror.copy[: flat_tensors.size] = torch.arange(flat_tensors.size).numpy()
    mirror.sync()
    result = torch.cat([tensor.reshape(-1).float() for tensor in tensors])
    assert torch.equal(result[:300_204], torch.arange(300_204.0))
    assert torch.allclose(result[300_204:], torch.arange(300_204.0, flat_tensors.size), rtol=0.01)


def test_float32_tensors_are_synced_in_place_with_the_result_of_the_general_path() -> None:
    torch.manual_seed(1)
    start = [torch.randn(3), torch.randn(()), torch.randn(600, 500)]
    change = torch.randn(300_004).numpy() * (torch.arange(300_004).numpy() % 2)
    results = []
    for bounded in ((), range(3)):
        tensors = [tensor.clone() for tensor in start]
        flat_tensors = Tensors(lambda tensors=tensors: tensors, bounded=bounded)
        assert (flat_tensors.arrays(0) is None) == bool(bounded)
        mirror = Mirror(flat_tensors, 300_032)
        mirror.copy[: change.size] += change
        tensors[2] *= 1e-6  # a step; a sum in another order would round these values away
        mirror.sync()
        results.append(torch.cat([tensor.reshape(-1) for tensor in tensors]))
        assert torch.equal(results[-1], torch.from_numpy(mirror.copy[: change.size])) and not mirror.has_changes()
        tensors[0][1] = torch.nan
        mirror.sync()
        assert not mirror.is_finite
    assert torch.equal(*results)


def test_update_reaches_a_tensor_whose_data_are_rebound_during_a_sync() -> None:
    parameter = torch.nn.Parameter(torch.zeros(2, 200_000))
    mirror = Mirror(Tensors(lambda: [parameter]), 400_128)
    mirror.copy[:400_000] += 1.0
    assert not mirror.sync_buckets(has_time=lambda: False)
    parameter.data = parameter.data.clamp(max=5.0)
    assert mirror.sync_buckets()
    assert parameter.min() == parameter.max() == 1.0


def test_the_sampler_assigns_every_sample_once() -> None:
    keys = [bytes([number]) * 32 for number in range(3)]
    shards = [list(gossip_torch.sampler.SwarmSampler(range(1_000), lambda key=key: key, lambda: keys)) for key in keys]
    assert sorted(index for shard in shards for index in shard) == list(range(1_000))
    assert all(len(shard) > 200 for shard in shards)


def test_sampler_resumes_within_epoch() -> None:
    """A restored sampler first finishes its interrupted epoch, even if another member has joined meanwhile."""
    members = [bytes(32)]
    original = gossip_torch.sampler.SwarmSampler(range(1_000), lambda: bytes(32), lambda: members)
    seen = list(itertools.islice(original, 300))
    state = original.state_dict()
    restored = gossip_torch.sampler.SwarmSampler(range(1_000), lambda: bytes(32), lambda: [bytes(32), b"1" * 32])
    restored.load_state_dict(state)
    rest = list(restored)
    assert state["taken"] == 300 and sorted([*seen, *rest]) == list(range(1_000))
    assert len(list(restored)) < 1_000, "the next epoch is shared with the newcomer"


def test_data_without_a_length_cannot_be_sharded() -> None:
    with pytest.raises(GossipError, match="no length"):
        gossip_torch.sampler.SwarmSampler(iter([]), lambda: b"", list)  # type: ignore[arg-type]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_small_changes_accumulate_in_any_dtype(dtype: Any) -> None:
    """Each update is too small for bfloat16 to represent. The float32 copy must accumulate the remainders."""
    parameter = torch.nn.Parameter(torch.ones(400, 3, dtype=dtype))
    mirror = Mirror(Tensors(lambda: [parameter]), 1280)
    for _ in range(100):
        mirror.copy[:1200] += 0.0001
        mirror.sync()
    assert float(parameter.detach().float().mean()) == pytest.approx(1.01, abs=0.004)
    assert mirror.copy[:1200].mean() == pytest.approx(1.01, abs=1e-4)


def test_peers_cannot_push_adam_step_beyond_bound() -> None:
    """Peers send second moments of 0, which are clamped to the bound given by the first moments."""
    network = make_model(1)
    optimizer = torch.optim.AdamW(network.parameters(), lr=0.01, weight_decay=0.0)
    squares = user_model(network, optimizer).second_moments
    assert squares is not None
    mirror = Mirror(squares, 256)  # before the first step, when Adam has no moments yet
    for _ in range(30):
        network(torch.randn(8, 2)).square().mean().backward()
        optimizer.step()
        mirror.copy[:] = 0.0
        mirror.sync()
    before = [parameter.detach().clone() for parameter in network.parameters()]
    optimizer.step()
    largest_step = max(
        float((new.detach() - old).abs().max()) for new, old in zip(network.parameters(), before, strict=True)
    )
    assert 0.2 < largest_step / (STEP_MAX * 0.01) < 1.2
    for other in (torch.optim.SGD(network.parameters(), lr=0.1), torch.optim.Adam(network.parameters(), amsgrad=True)):
        assert user_model(network, other).second_moments is None


def test_mirror_handles_any_tensor_shape() -> None:
    """Covers scalars, empty tensors, rows larger than a bucket, and the channels-last format."""
    shapes = [(), (0,), (3, 300_000), (700, 500), (4, 5, 6, 7)]
    tensors = [torch.randn(shape) for shape in shapes]
    tensors[-1] = tensors[-1].to(memory_format=torch.channels_last)
    flat_tensors = Tensors(lambda: tensors)
    mirror = Mirror(flat_tensors, flat_tensors.size + 7)
    flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
    assert torch.equal(torch.from_numpy(mirror.copy[: flat_tensors.size]), flat)
    mirror.copy[: flat_tensors.size] += 1.0
    mirror.sync()
    assert torch.allclose(torch.cat([tensor.reshape(-1) for tensor in tensors]), flat + 1.0, atol=1e-6)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs an NVIDIA GPU")
def test_mirror_syncs_with_real_cuda_device(tmp_path: Path) -> None:
    """Neither steps nor exchanges are lost while asynchronous copies are in progress."""
    parameter = torch.nn.Parameter(torch.zeros(900, 1000, device="cuda"))
    mirror = Mirror(Tensors(lambda: [parameter]), 900_096)
    for _ in range(200):
        with torch.no_grad():
            parameter += 1.0
        mirror.copy[:900_000] += 1.0
        mirror.sync_buckets()
    mirror.sync()
    assert torch.all(parameter == 400.0) and (mirror.copy[:900_000] == 400.0).all()


def test_unwrapped_removes_compile_and_data_parallel() -> None:
    """Both wrappers add prefixes to parameter names."""
    model = make_model(1)
    assert gossip_torch.joining.unwrapped(torch.nn.DataParallel(model)) is model
    assert gossip_torch.joining.unwrapped(torch.compile(model, backend="eager")) is model


def test_different_frozen_backbone_is_refused(tmp_path: Path) -> None:
    """Only the last layer is exchanged, and it would mean nothing on top of other features."""

    def frozen(seed: int, dtype: Any = torch.float32) -> Any:
        model = make_model(seed)
        model[0].requires_grad_(False).to(dtype)
        return model

    assert describe(frozen(1)) == describe(frozen(1, torch.bfloat16))
    with join(frozen(1), tmp_path / "a", steps=1_000)[0] as swarm, pytest.raises(GossipError, match="frozen param"):
        join(frozen(2), tmp_path / "b", swarm.ticket)


def test_a_model_of_thousands_of_tensors_fits_into_a_message() -> None:
    class ManyLayers(torch.nn.Module):
        def __init__(self, last: int) -> None:
            super().__init__()
            layers = [torch.nn.Linear(2, 2) for _ in range(3_000)]
            self.a_name_of_some_length = torch.nn.ModuleList([*layers, torch.nn.Linear(2, last)])

    names = describe(ManyLayers(2))
    assert names[0] == "3001 of a_name_of_some_length.#.weight 2x2" and len(names) == 3
    assert describe(ManyLayers(3))[:2] != names[:2]


def test_save_and_load_restore_member(tmp_path: Path) -> None:
    """The checkpoint holds plain state_dicts, and the member's identity is in a second file."""
    model = make_model(1)
    file = tmp_path / "run.pt"
    swarm, optimizer = join(model, tmp_path / "a", steps=100_000)
    with swarm:
        for _ in range(20):
            model(torch.rand(4, 2)).sum().backward()
            optimizer.step()
        gossip_torch.save(file, swarm)
    assert torch.load(file)["model"].keys() == model.state_dict().keys()
    restored_model = make_model(2)
    second_optimizer = torch.optim.AdamW(restored_model.parameters(), lr=0.01)
    member = gossip_torch.load(file, torch.compile(restored_model, backend="eager"), second_optimizer)
    assert torch.equal(restored_model[0].weight, model[0].weight)
    with gossip_torch.join(
        restored_model, second_optimizer, member, listen="tcp://127.0.0.1:0", folder=tmp_path / "a"
    ) as rejoined:
        assert rejoined.key == swarm.key and rejoined._trainer.steps == 20
    with pytest.raises(GossipError, match=r"no scheduler in it"):
        gossip_torch.load(file, restored_model, second_optimizer, scheduler=second_optimizer)
    for damaged in (b"no", b"junk", b""):
        (tmp_path / "bad.pt").write_bytes(damaged)
        with pytest.raises(GossipError, match=r"bad.pt: cannot be loaded"):
            gossip_torch.load(tmp_path / "bad.pt", restored_model, second_optimizer)
    with pytest.raises(GossipError, match=r"size mismatch for 0.weight"):
        gossip_torch.load(file, torch.nn.Sequential(torch.nn.Linear(3, 16), *restored_model[1:]), second_optimizer)


def test_data_loader_workers_run_inside_swarm(tmp_path: Path) -> None:
    """The workers are forked from a process in which a node is running."""
    model = make_model(1)
    data = torch.utils.data.TensorDataset(torch.rand(256, 2))
    swarm, optimizer = join(model, tmp_path / "a", steps=100_000)
    with swarm:
        loader = torch.utils.data.DataLoader(data, 16, sampler=swarm.sampler(data), num_workers=2)
        for _ in range(2):
            for (x,) in loader:
                model(x).sum().backward()
                optimizer.step()
        assert swarm._trainer.steps == 32


def test_ctrl_c_leaves_the_model_usable(tmp_path: Path) -> None:
    """After a notebook cell is interrupted, nothing may hang, and the model must be able to join again."""
    model = make_model(1)
    swarm, optimizer = join(model, tmp_path / "a", steps=100_000)
    with pytest.raises(KeyboardInterrupt), swarm:
        optimizer.step()
        raise KeyboardInterrupt
    with join(model, tmp_path / "b", steps=100_000)[0] as rejoined:
        assert rejoined.members == 1


# The script of one rank. Its arguments are the ticket and the run folder. It prints its rank and its final weights.
RANK = """
import os, sys, torch, gossip.torch as gossip
from torch import distributed
distributed.init_process_group("gloo")
rank = distributed.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
x = torch.rand(512, 2)
data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))
def are_equal():
    both = [torch.empty(1, 2) for _ in range(2)]
    distributed.all_gather(both, model.module.weight.detach())
    return torch.equal(*both)
with gossip.join(model, optimizer, sys.argv[1], folder=sys.argv[2], listen="tcp://127.0.0.1:0") as swarm:
    gossip.save(sys.argv[2] + ".pt", swarm)
    with swarm.mean():
        assert are_equal(), "all ranks hold the mean"
    assert are_equal(), "all ranks have restored the local model"
    loader = torch.utils.data.DataLoader(data, 16, sampler=swarm.sampler(data))
    while not swarm.is_over:
        for x, y in loader:
            loss = ((model(x) - y) ** 2).mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            swarm.log(loss=loss)
            if swarm.is_over:
                break
            assert are_equal(), "exchanges average the momentum of all ranks, not only of the first"
weights = torch.cat([parameter.reshape(-1) for parameter in model.parameters()]).tolist()
print(rank, *(f"{value:.6f}" for value in weights), flush=True)
distributed.destroy_process_group()
"""


@pytest.mark.soak
@pytest.mark.usefixtures("patient")
def test_two_ranks_are_one_member(forks: ForkServer, tmp_path: Path) -> None:
    """Two DistributedDataParallel ranks join as one member. Both ranks and their peer must end with the same model."""
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    # Enable learning rate scaling, to check that both ranks apply the same factor. Otherwise they would diverge.
    swarm = gossip_torch.join(
        model, optimizer, steps=600, listen="tcp://127.0.0.1:0", folder=tmp_path / "a", scaling="members"
    )
    environment = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    ranks = [forks.start(RANK, tmp_path, swarm.ticket, str(tmp_path / "b"), **environment, RANK=rank) for rank in "01"]
    with swarm:
        wait_until(lambda: swarm._node.others)
        while not swarm.is_over:
            x = torch.rand(16, 2)
            ((model(x) - x.sum(1, keepdim=True)) ** 2).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.005)
    lines = sorted(rank.stdout.read().strip() for rank in ranks)
    assert [line[0] for line in lines] == ["0", "1"]
    assert (tmp_path / "b.pt.member").exists(), "rank 1 must not delete the member file that rank 0 has saved"
    first, second = ([float(value) for value in line.split()[1:]] for line in lines)
    assert first == second, "both ranks hold the same numbers"
    assert first == pytest.approx([*model.weight[0].tolist(), model.bias.item()], abs=0.05)
    assert first[:2] == pytest.approx([1.0, 1.0], abs=0.2)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def test_an_optimizer_of_another_model_is_refused(tmp_path: Path) -> None:
    """This happens when a notebook cell recreates only the model. Training would silently learn nothing."""
    optimizer = torch.optim.AdamW(make_model(1).parameters())
    with pytest.raises(GossipError, match="none of the parameters that this model trains"):
        gossip_torch.join(make_model(1), optimizer, steps=100, listen="tcp://127.0.0.1:0", folder=tmp_path / "a")


def test_sgd_over_part_of_model_can_be_saved(tmp_path: Path) -> None:
    """`state_dict` fails if an optimizer has momentum for parameters that it does not hold."""
    model = make_model(1)
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.01, momentum=0.9)
    with gossip_torch.join(model, optimizer, steps=1_000, listen="tcp://127.0.0.1:0", folder=tmp_path / "a") as swarm:
        for _ in range(20):
            model(torch.rand(4, 2)).sum().backward()
            optimizer.step()
        gossip_torch.save(tmp_path / "run.pt", swarm)
    assert len(optimizer.state_dict()["state"]) == 2


def test_save_converts_numpy_scalars(tmp_path: Path) -> None:
    """torch.load refuses NumPy scalars, such as a learning rate from np.logspace."""
    model = make_model(1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=np.logspace(-3, -2, 3)[1])
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: np.float32(0.5) ** step)
    with gossip_torch.join(model, optimizer, steps=1_000, listen="tcp://127.0.0.1:0", folder=tmp_path / "a") as swarm:
        optimizer.step()
        scheduler.step()
        gossip_torch.save(tmp_path / "run.pt", swarm, scheduler=scheduler)
    assert type(torch.load(tmp_path / "run.pt")["optimizer"]["param_groups"][0]["lr"]) is float
    gossip_torch.load(tmp_path / "run.pt", model, optimizer, scheduler=scheduler)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.5 * 10**-2.5)

    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    torch.save({"scheduler": {"last_epoch": np.int64(7), "rates": np.ones(3)}}, tmp_path / "earlier.pt")
    gossip_torch.restore(tmp_path / "earlier.pt", scheduler=scheduler)
    assert scheduler.last_epoch == 7, "older checkpoints with NumPy scalars must still load"
    torch.save({"scheduler": {"it": Path("x")}}, tmp_path / "odd.pt")
    with pytest.raises(GossipError, match=r"holds a pathlib\.\w+, which PyTorch loads only with"):
        gossip_torch.restore(tmp_path / "odd.pt", scheduler=scheduler)


@pytest.mark.soak
def test_compiled_step_is_counted_without_warnings(tmp_path: Path) -> None:
    """torch.compile would warn if it traced the hooks, which use threads and clocks."""
    model = make_model(1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    with warnings.catch_warnings(), join_with_optimizer(model, optimizer, tmp_path / "a") as swarm:
        warnings.simplefilter("error")
        # PyTorch emits this during its first compilation.
        warnings.filterwarnings("ignore", "`torch.jit", DeprecationWarning)
        for _ in range(4):
            model(torch.rand(4, 2)).sum().backward()
            step()
        assert swarm._trainer.steps == 4


def join_with_optimizer(model: Any, optimizer: Any, folder: Path, ticket: Any = "", **options: Any) -> Any:
    steps = {} if ticket else {"steps": 100_000}
    return gossip_torch.join(model, optimizer, ticket, listen="tcp://127.0.0.1:0", folder=folder, **steps, **options)


def test_restore_resumes_sampler_and_scheduler(tmp_path: Path) -> None:
    """A sampler exists only after `join`, so the manual restores it separately."""
    data = torch.utils.data.TensorDataset(torch.rand(64, 2))
    file = tmp_path / "run.pt"

    def components(seed: int) -> Any:
        model = make_model(seed)
        optimizer = torch.optim.AdamW(model.parameters())
        return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

    model, optimizer, scheduler = components(1)
    with join_with_optimizer(model, optimizer, tmp_path / "a") as swarm:
        sampler = swarm.sampler(data)
        seen = list(itertools.islice(sampler, 24))
        optimizer.step()
        scheduler.step()
        gossip_torch.save(file, swarm, scheduler=scheduler, sampler=sampler)
    model, optimizer, scheduler = components(2)
    member = gossip_torch.load(file, model, optimizer)
    with join_with_optimizer(model, optimizer, tmp_path / "a", member) as swarm:
        sampler = swarm.sampler(data)
        gossip_torch.restore(file, scheduler=scheduler, sampler=sampler)
        assert sorted([*seen, *sampler]) == list(range(64)) and scheduler.last_epoch == 1


def test_rerun_notebook_cell_rejoins_same_swarm(tmp_path: Path) -> None:
    """If the founder started a second swarm, the tickets that it has handed out would stop working."""
    model = make_model(1)
    optimizer = torch.optim.AdamW(model.parameters())
    with join_with_optimizer(model, optimizer, tmp_path / "a") as swarm:
        ticket = swarm.ticket
        key = swarm.key
        for _ in range(30):
            optimizer.step()
    for restored_model in model, make_model(2):  # rerun only the loop, and then also the model's creation
        optimizer = torch.optim.AdamW(restored_model.parameters())
        with join_with_optimizer(restored_model, optimizer, tmp_path / "a") as swarm:
            assert swarm.key == key and swarm._trainer.steps == 30, "the same member"
            assert swarm.progress > 0 and torch.equal(restored_model[0].weight, model[0].weight)
            other = make_model(3)
            with join_with_optimizer(other, torch.optim.AdamW(other.parameters()), tmp_path / "b", ticket) as newcomer:
                assert newcomer.members == 2, "the ticket is still good"
                assert torch.allclose(other[0].weight, restored_model[0].weight, atol=0.05)
    with pytest.raises(GossipError, match="a: holds a run that is over, or of another model or swarm"):
        join(torch.nn.Linear(2, 3), tmp_path / "a", steps=100_000)


@pytest.mark.usefixtures("long_loop_timeouts")
def test_finished_run_is_not_resumed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A loop that makes exactly the swarm's steps finishes the run, so the next `join` starts a new one."""
    monkeypatch.chdir(tmp_path)
    model = make_model(1)
    optimizer = torch.optim.AdamW(model.parameters())
    for folder in "torch", "torch-2":
        with gossip_torch.join(model, optimizer, steps=50, listen="tcp://127.0.0.1:0") as swarm:
            for _ in range(50):
                optimizer.step()
        assert (tmp_path / "runs" / folder).exists() and swarm.progress == 1


@pytest.mark.soak
def test_ticket_stays_valid_after_founder_leaves(tmp_path: Path) -> None:
    """A ticket lasts for a year, and is updated with the addresses of the current members."""
    models = [make_model(seed) for seed in range(3)]
    optimizers = [torch.optim.AdamW(model.parameters()) for model in models]
    first = join_with_optimizer(models[0], optimizers[0], tmp_path / "a")
    early_ticket = first.ticket
    assert parse_ticket(early_ticket).expiry > time.time() + 300 * 24 * 3600
    second = join_with_optimizer(models[1], optimizers[1], tmp_path / "b", early_ticket)
    deadline = time.perf_counter() + 20
    while len(parse_ticket(first.ticket).seeds) < 2 or second.members < 2:
        assert time.perf_counter() < deadline
        optimizers[1].step()
        time.sleep(0.01)
    late_ticket = first.ticket
    first.__exit__(None, None, None)
    (tmp_path / "elsewhere").mkdir()
    with pytest.raises(GossipError, match="ask one that trains now for a new ticket"):
        join_with_optimizer(models[2], optimizers[2], tmp_path / "elsewhere" / "c", early_ticket)
    # The early ticket names only the founder. It still works if a sibling run folder lists another member's address.
    for ticket, folder in (late_ticket, tmp_path / "elsewhere" / "d"), (early_ticket, tmp_path / "e"):
        with join_with_optimizer(models[2], optimizers[2], folder, ticket) as third:
            assert third.members == 2
    second.__exit__(None, None, None)


def test_loading_keeps_the_users_safe_globals(tmp_path: Path) -> None:
    layer = torch.nn.Linear(1, 1)
    torch.save({"layer": layer.state_dict()}, tmp_path / "run.pt")
    with torch.serialization.safe_globals([np.ndarray]):
        before = set(torch.serialization.get_safe_globals())
        gossip_torch.restore(tmp_path / "run.pt", layer=layer)
        assert set(torch.serialization.get_safe_globals()) == before
