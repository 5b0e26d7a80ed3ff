"""Tests swarm members that consist of several processes: DistributedDataParallel ranks, or DataLoader workers."""

from __future__ import annotations

from pathlib import Path

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from tests.torch.fork_server import ForkServer  # noqa: E402
from tests.torch.small_loop import X, join, network  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]


def test_loader_workers_keep_neither_lock_nor_port(tmp_path: Path) -> None:
    """Forked workers must not keep the run folder's lock or the listening port, or the member could not rejoin."""
    loader = torch.utils.data.DataLoader(X, 8, num_workers=1, persistent_workers=True)
    with join(network(), tmp_path / "a") as first:
        port = first.saved().port
        list(loader)
    with join(network(), tmp_path / "a") as rejoined:
        assert (rejoined.key, rejoined.saved().port) == (first.key, port)
        assert len(list(loader)) == 2


# The script of one rank. It prints [member key, weights, the warning that rank 0 has issued].
RANK = """
import datetime, json, sys, torch, warnings, gossip.torch as gossip
from gossip.torch import ranks, rendezvous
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
