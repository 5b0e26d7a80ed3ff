"""Runs one host of the race with PyTorch's own methods over gloo: DDP with PowerSGD, or local SGD in float16.

Each host runs the elastic agent of `torchrun`, which restarts all workers when a host fails or joins. The agent forks
its worker, so a restart costs no imports. The parameters are in shared memory, so a restart loses no steps either.
"""

import os
import signal
from pathlib import Path

import torch
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.launcher import LaunchConfig, elastic_launch
from torch.nn.parallel import DistributedDataParallel

from harness.race.host import HOSTS, Settings
from harness.race.learner import Learner

PORT = 29400
# The shortest times that the rendezvous accepts, in seconds. With its defaults, a restart takes half a minute.
RENDEZVOUS = {"last_call_timeout": 1, "keep_alive_interval": 1, "keep_alive_max_attempt": 2}


def train_with_local_sgd(learner: Learner) -> None:
    while True:
        for _ in range(learner.settings.local_steps):
            learner.step()
        # PyTorch's `average_parameters` would send float32, and move the parameters out of shared memory.
        share = (learner.read() / distributed.get_world_size()).half()
        distributed.all_reduce(share)
        learner.write(share.float())
        learner.save_snapshot()


def train_with_power_sgd(learner: Learner) -> None:
    learner.model = DistributedDataParallel(learner.model, init_sync=False)
    # PowerSGD requires at least two uncompressed steps, during which DDP arranges its buckets.
    # It stays in float32: on a CPU, its matrix products in float16 take longer than the saved bytes would.
    state = powerSGD_hook.PowerSGDState(None, int(learner.settings.rank), start_powerSGD_iter=2)
    learner.model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    while True:
        learner.step()


def restore_common_model(learner: Learner) -> None:
    """After a restart, give every worker the mean model of the hosts that have trained."""
    weight = float(Path(f"{learner.settings.number}.steps").exists())
    weighted = weight * torch.cat([learner.read(), torch.ones(1)])
    distributed.all_reduce(weighted)
    learner.write(weighted[:-1] / weighted[-1])
    torch.manual_seed(os.getpid())  # otherwise a forked worker would repeat the batches of its predecessor


def run_worker(learner: Learner) -> None:
    distributed.init_process_group("gloo")
    if Path("start").exists():
        restore_common_model(learner)
    elif distributed.get_world_size() < HOSTS:
        signal.pause()  # the agent restarts this worker when the last host arrives
    learner.recorder.wait_for_start()
    if learner.settings.method == "local-sgd":
        train_with_local_sgd(learner)
    else:
        train_with_power_sgd(learner)


def run_host(settings: Settings) -> None:
    # Restarted workers would otherwise find the addresses of their predecessors in the agent's store.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    learner = Learner(settings)
    learner.model.share_memory()
    learner.recorder.wait_until_allowed_to_connect()
    config = LaunchConfig(
        min_nodes=HOSTS - 1,
        max_nodes=HOSTS,
        nproc_per_node=1,
        run_id="race",
        rdzv_backend="c10d",
        rdzv_endpoint=f"{settings.first_ip}:{PORT}",
        rdzv_configs=RENDEZVOUS | {"is_host": settings.number == 0},
        local_addr=settings.ip,
        max_restarts=10,
        monitor_interval=0.25,
        start_method="fork",
    )
    elastic_launch(config, run_worker)(learner)
