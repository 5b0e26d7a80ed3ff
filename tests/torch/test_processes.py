"""Tests swarm members that consist of several processes: DistributedDataParallel ranks, or DataLoader workers."""

from pathlib import Path

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from tests.torch.fork_server import ForkServer  # noqa: E402
from tests.torch.small_loop import X, join, network  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]


@pytest.mark.posix("fork")
def test_loader_workers_keep_neither_lock_nor_port(tmp_path: Path) -> None:
    """Forked workers must not keep the run folder's lock or the listening port, or the member could not rejoin."""
    loader = torch.utils.data.DataLoader(X, 8, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    with join(network(), tmp_path / "a") as first:
        port = first.saved().port
        list(loader)
    with join(network(), tmp_path / "a") as rejoined:
        assert (rejoined.key, rejoined.saved().port) == (first.key, port)
        assert len(list(loader)) == 2


# The script of one rank. It prints [member key, weights, the warning that rank 0 has issued].
RANK = """
import datetime, json, sys, torch, warnings, gossip.torch as gossip
from gossip.torch import rendezvous
from gossip.torch.ranks import member as ranks
rank, store = int(sys.argv[1]), torch.distributed.FileStore("store", 2)
timeout = datetime.timedelta(seconds=60)
torch.distributed.init_process_group("gloo", store=store, rank=rank, world_size=2, timeout=timeout)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
variants = torch.compile(model, backend="eager"), torch.nn.ModuleList([model]), model.module
assert all(rendezvous.find_process_group(variant) is not None for variant in variants)
assert rendezvous.find_process_group(torch.nn.Linear(2, 1)) is None
ranks.JOINT_MEAN_TIMEOUT_S = 0.1
with gossip.join(variants[0], optimizer, steps=1000, listen="tcp://127.0.0.1:0") as swarm:
    for step in range(4):
        model(torch.rand(4, 2)).sum().backward()
        optimizer.step()
        if step == 1 and rank == 0:
            with swarm.mean():
                pass
    swarm.wait_for_end()
    if rank == 0:
        rendezvous.WARN_AFTER_S = 0.1
        warnings.showwarning = lambda message, *_: store.set("warning", str(message))
    else:
        store.wait(["warning"])
print(json.dumps([swarm.key.hex(), model.module.weight.tolist(), store.get("warning").decode()]), flush=True)
"""


def test_ranks_form_one_member_and_warn_when_waiting(forks: ForkServer, tmp_path: Path) -> None:
    """Two ranks with a compiled model must end with the same member key and weights.

    Only rank 0 calls `swarm.mean()`, which must not hang. Rank 1 reaches the end of the `with` block late, which must
    make rank 0 warn.
    """
    ranks = [forks.start(RANK, tmp_path, rank) for rank in "01"]
    first, second = (rank.read_json() for rank in ranks)
    assert first == second and "all ranks must get there" in first[2]


# One of two ranks with a peer, or as "peer" that peer. Collectives time out long before the first rank has joined.
RANK_WITH_PEER = """
import datetime, json, sys, time, torch, gossip.torch as gossip
from pathlib import Path
from gossip.loop.model import limits
from gossip.torch.ranks import updates as rank_updates
name, size = sys.argv[1:]
limits.STREAMED_ABOVE, limits.SMALL_MAX = 0 if size == "streamed" else 2**24, 0
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 512), torch.nn.BatchNorm1d(512), torch.nn.Linear(512, 1))
inner, ticket, sent = model, Path("ticket"), []
if name != "peer":
    store = torch.distributed.FileStore("store", 2)
    torch.distributed.init_process_group("gloo", store=store, rank=int(name), world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(model)
    broadcast = rank_updates.broadcast_tensor
    rank_updates.broadcast_tensor = lambda tensor, *rest: (sent.append(tensor.numel()), broadcast(tensor, *rest))
    while not ticket.exists():
        time.sleep(0.02)
    torch.distributed.barrier()
    torch.distributed.distributed_c10d._set_pg_timeout(datetime.timedelta(seconds=5))
optimizer = torch.optim.Adam(model.parameters(), 1e-3)
torch.manual_seed(len(name) + int(name == "1"))

def loss():
    time.sleep(2)  # three times
    return float(model(torch.ones(4, 64)).mean())

options = {"steps": 150} if name == "peer" else {"ticket": ticket.read_text(), "loss": loss}
with gossip.join(model, optimizer, listen="tcp://127.0.0.1:0", folder=name, **options) as swarm:
    if name == "peer":
        Path("new").write_text(swarm.ticket), Path("new").rename(ticket)
        while not Path("joined").exists():
            swarm.members, time.sleep(0.02)
    sent.clear()
    differences, first_sent = [], None
    while not swarm.is_over:
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step(), optimizer.zero_grad(), time.sleep(0.02)
        if name != "peer":
            Path("joined").touch()
            state = [inner[0].weight.data, optimizer.state[inner[0].weight]["exp_avg_sq"]]
            first = [tensor.clone() for tensor in state]
            [torch.distributed.broadcast(tensor, 0) for tensor in first]
            differences.append(not all(map(torch.equal, state, first)))
            first_sent = first_sent or sum(sent)
    score = swarm.score(lambda: {"0": 1.0, "1": 3.0, "peer": 0.0}[name], 10)
    digest = swarm.digest
print(json.dumps([digest, score, inner[0].weight.sum().item(), any(differences), first_sent]), flush=True)
"""


@pytest.mark.soak_except("streamed")
@pytest.mark.parametrize("size", ["copied", "streamed"])
def test_ranks_outwait_their_timeout_stay_equal_and_get_only_changes(
    size: str, forks: ForkServer, tmp_path: Path
) -> None:
    """The first rank alone evaluates a model with buffers. The score covers the samples of both ranks."""
    processes = [forks.start(RANK_WITH_PEER, tmp_path, name, size) for name in ("peer", "0", "1")]
    peer, first, second = (process.read_json() for process in processes)
    assert peer[0] and first == second and first[:3] == peer[:3] and peer[1] == pytest.approx(4 / 3)
    have_differed, values_in_first_broadcast = first[3:]
    assert not have_differed
    assert values_in_first_broadcast < 64 * 512 or size == "copied"  # where one exchange may change every value
