"""Runs PyTorch training loops as the members of a live swarm, each in its own process."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from torch import multiprocessing, nn
from torch.optim import Optimizer

import gossip.torch
from gossip.node.observe import read_events
from gossip.torch import Swarm
from gossip.util.atomic_files import write_atomically
from harness.grid import temporary_folder
from harness.live.lab import TIMEOUT_S
from harness.live.processes import wait_until


def join(model: nn.Module, optimizer: Optimizer, ticket: str = "", ip: str = "127.0.0.1", **options: Any) -> Swarm:
    """Call `gossip.torch.join` with these options on a free port. Without the option `steps`, the run never ends."""
    return gossip.torch.join(
        model, optimizer, ticket, listen=f"tcp://{ip}:0", **{"steps": 10**9, "scaling": "none"} | options
    )


@contextlib.contextmanager
def join_all(
    model: nn.Module, optimizer: Optimizer, number: int, members: int, folder: Path, **options: Any
) -> Iterator[Swarm]:
    """Join a swarm as member `number`, and yield it once all `members` processes have joined.

    Member 0 starts the swarm. The processes share its ticket, and signal that they have joined, by files in `folder`.
    """
    ticket_file = folder / "ticket"
    run_folder = folder / f"run{number}"
    wait_until(lambda: number == 0 or ticket_file.exists(), TIMEOUT_S, "a ticket")
    with join(model, optimizer, ticket_file.read_text() if number else "", folder=run_folder, **options) as swarm:
        if number == 0:
            write_atomically(ticket_file, swarm.ticket.encode())
        (folder / f"{number}.joined").touch()
        wait_until(lambda: len(list(folder.glob("*.joined"))) == members, TIMEOUT_S, "all members have joined")
        yield swarm


def _run_member(
    number: int, members: int, make_learner: Callable, score: Callable, folder: Path, options: dict[str, Any]
) -> None:
    """Train one member until the run ends, and save its score and its bytes sent in `folder`."""
    learner = make_learner(number)
    with join_all(learner.model, learner.optimizer, number, members, folder, **options) as swarm:
        while not swarm.is_over:
            learner.step()
    sent = max(event.get("bytes_sent", 0) for event in read_events(folder / f"run{number}" / "events.jsonl"))
    np.save(folder / f"{number}.npy", [score(learner), sent])


def train_live_members(
    members: int, make_learner: Callable[[int], Any], score: Callable[[Any], float], **options: Any
) -> np.ndarray:
    """Train a swarm with one process per member. If one process fails, all are ended.

    Args:
        members: The number of members.
        make_learner: Builds an object with `model`, `optimizer` and `step()` from a member's number.
        score: Evaluates a learner after the run.
        **options: Passed to `gossip.torch.join`.

    Returns:
        float[2, members]: the final scores, and the bytes that each member sent.
    """
    multiprocessing.set_forkserver_preload([__name__, "torch._dynamo"])
    with temporary_folder() as folder:
        arguments = members, make_learner, score, folder, options
        multiprocessing.start_processes(_run_member, arguments, members, start_method="forkserver")
        return np.transpose([np.load(folder / f"{number}.npy") for number in range(members)])
