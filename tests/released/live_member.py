"""Runs a PyTorch training loop with whichever version of gossip is imported, for test_live_members.py.

Each input line holds the arguments of `take_part` as JSON, and starts one run. Each output line is JSON too. The
founder gets no ticket. The second process (the joiner) gets the founder's ticket.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch

import gossip.torch
from tests.released.archives import ANY_PORT
from tests.released.torch_loop import SIDES

OPTIMIZERS = {"sgd": partial(torch.optim.SGD, lr=2e-5, momentum=0.9), "adam": partial(torch.optim.Adam, lr=1e-4)}


def report(**fields: Any) -> None:
    print(json.dumps(fields), flush=True)


def take_part(size: str, optimizer_name: str, folder: str, ticket: str) -> None:
    """Train a linear layer to maximise its outputs, which makes its weights grow.

    The founder trains only the even weight columns, and the joiner only the odd columns. Growth in the other columns
    must therefore come from the peer. After each step, the growth of both means is appended to FOLDER.risen.

    The function prints a report after joining, waits for an input line, trains, and prints a final report.
    """
    side = SIDES[size]
    torch.manual_seed(1)
    model = torch.nn.Linear(side, side)
    optimizer = OPTIMIZERS[optimizer_name](model.parameters())
    own_parity = 1 if ticket else 0
    own_columns = torch.arange(side) % 2 == own_parity

    def diagonal_weights() -> list[float]:
        return model.weight.diagonal().tolist()

    def even_and_odd_means() -> torch.Tensor:
        return model.weight.detach().mean(0).view(-1, 2).double().mean(0)

    with gossip.torch.join(model, optimizer, ticket, steps=10**9, listen=ANY_PORT, folder=folder) as swarm:
        if not ticket:
            with torch.no_grad():
                model.weight *= 0.95  # differ from the initial weights, so that the newcomer must download them
            with swarm.mean():  # makes gossip read the changed weights without an optimizer step
                pass
        report(ticket=swarm.ticket, sample=diagonal_weights())
        sys.stdin.readline()
        initial_means = even_and_odd_means()
        while not swarm.is_over:
            optimizer.zero_grad()
            (-model(torch.rand(4, side) * own_columns).mean(0).sum()).backward()
            optimizer.step()
            with Path(f"{folder}.risen").open("a") as file:
                print(json.dumps((even_and_odd_means() - initial_means).tolist()), file=file)
            time.sleep(0.005)  # leave CPU time for the other threads and processes
    digest = hashlib.sha256(
        b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    ).hexdigest()
    report(sample=diagonal_weights(), digest=digest)


if __name__ == "__main__":
    report(source=gossip.__file__)
    while line := sys.stdin.readline():
        take_part(**json.loads(line))
