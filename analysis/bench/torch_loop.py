"""Measures how much joining a swarm slows a PyTorch training loop.

    python analysis/bench/torch_loop.py [--json] [--models small text] [--rounds 5] [--seconds 4]

A peer process trains the same model throughout. Both use one thread. The measured loop cycles through four modes:

    alone     without gossip
    idle      as the only member of a swarm
    thread    in a swarm with the peer
    process   the loop only copies its model, and a separate process exchanges with the peer

*longest* is the longest step divided by the median step, in the median round. *copies* is the memory that joining
takes, as a multiple of the size of the parameters.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any

import _paths  # noqa: F401
import numpy as np
import psutil
import torch
from processes import wait_until
from torch import nn

from gossip.loop.trainer import LoopTrainer
from gossip.torch.parameters import user_model
from harness.cli import ArgumentParser, main_of, report, some_of
from harness.live.lab import PATIENCE_S, Lab
from harness.live.torch_members import join
from harness.tasks.torch_text import LETTERS, Member, Task, text_task
from harness.usage import repeat

WAYS = ("alone", "idle", "thread", "process")


def member_of(kind: str) -> Member:
    """Build a member that trains the "small" MLP or the "text" transformer on random data."""
    torch.manual_seed(1)
    codes = torch.randint(LETTERS, (100,))
    samples = (torch.rand(32, 784), torch.full((32,), 3))
    small = Task(lambda: nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10)), [samples], samples, 32)
    return Member(small if kind == "small" else text_task([codes], [codes], 1)._replace(batch=16), [0], 1e-4)


def other_process(kind: str, ticket: str) -> None:
    """Run a member until it is killed.

    Without a ticket, it founds the swarm and trains. With a ticket, it only exchanges: its steps have no gradients.
    """
    member = member_of(kind)
    with join(member.model, member.optimizer, ticket, folder="run") as swarm:
        print("joined", swarm.ticket, flush=True)
        while ticket:
            time.sleep(0.001)
            member.optimizer.step()
        while True:
            member.step()


@contextlib.contextmanager
def taking_part(way: str, kind: str, member: Member, ticket: str) -> Iterator[None]:
    """Put the member's training loop into one of WAYS for the duration of the `with` block."""
    with Lab() as lab:
        if way == "idle":
            lab.enter_context(join(member.model, member.optimizer, folder=lab.folder))
        elif way == "thread":
            swarm = lab.enter_context(join(member.model, member.optimizer, ticket, folder=lab.folder))
            wait_until(lambda: swarm.members > 1, PATIENCE_S, "the peer")
        elif way == "process":
            sync = LoopTrainer(user_model(member.model, member.optimizer), 1).sync
            sync.is_alone = False
            sync.may_step.set()
            lab.call("node", other_process, kind, ticket).wait_for_text("joined ", PATIENCE_S)
            lab.enter_context(member.optimizer.register_step_post_hook(lambda *_: sync.on_step()))
        yield


def rows_of(kind: str, rounds: int, seconds: float) -> Iterator[dict[str, Any]]:
    member = member_of(kind)
    found = {way: [] for way in WAYS}
    with Lab() as lab:
        ticket = lab.call("peer", other_process, kind, "").wait_for_text("joined ", PATIENCE_S)
        for way in WAYS * rounds:
            with taking_part(way, kind, member, ticket):
                repeat(member.step, 1.0)
                steps_s = repeat(member.step, seconds)
                found[way].append((1 / steps_s.mean(), steps_s.max() / np.median(steps_s)))
    for way, own in found.items():
        speed, longest = np.median(own, axis=0).round(1)
        of_alone = np.median(np.divide(own, found["alone"])[:, 0]).round(3)
        yield {"model": kind, "way": way, "steps_per_s": speed, "of_alone": of_alone, "longest": longest}


def copies(millions: int) -> float:
    """Return the memory that joining takes, relative to the size of a model with `millions` million parameters.

    Call this after an earlier join, so that one-time imports do not count.
    """
    model = nn.Linear(1000, 1000 * millions, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    before = psutil.Process().memory_info().rss
    with Lab() as lab, join(model, optimizer, folder=lab.folder):
        for _ in range(3):
            optimizer.step()
        return round((psutil.Process().memory_info().rss - before) / (4e6 * millions), 2)


def main() -> None:
    given = ArgumentParser(__doc__, json=False, models=some_of(["small", "text"]), rounds=5, seconds=4.0).parse_args()
    rows = [row for kind in given.models for row in rows_of(kind, given.rounds, given.seconds)]
    report([*rows, {"copies": copies(50)}], given.json, key=None)


if __name__ == "__main__":
    main_of(main)
