"""A PyTorch member in whichever version of gossip is imported. It takes part in one run after another.

Each line of its input is the JSON of the arguments of `take_part`, and each line of its output is JSON too.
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
    """Train a layer to raise its outputs. The founder's inputs reach its even columns, and the joiner's the odd ones.

    Reports once it has joined, then waits for a line before it trains, and reports again at the end of the run.
    After each step, it appends to FOLDER.risen how far the means of the even and of the odd columns have risen.
    """
    side = SIDES[size]
    torch.manual_seed(1)
    model = torch.nn.Linear(side, side)
    optimizer = OPTIMIZERS[optimizer_name](model.parameters())
    own_columns = torch.arange(side) % 2 == bool(ticket)

    def sample() -> list[float]:
        return model.weight.diagonal().tolist()

    def means() -> torch.Tensor:
        return model.weight.detach().mean(0).view(-1, 2).double().mean(0)

    with gossip.torch.join(model, optimizer, ticket, steps=10**9, listen=ANY_PORT, folder=folder) as swarm:
        if not ticket:
            with torch.no_grad():
                model.weight *= 0.95  # differ from the initial weights, so that the newcomer must download them
            with swarm.mean():  # brings the node up to date without a step
                pass
        report(ticket=swarm.ticket, sample=sample())
        sys.stdin.readline()
        initial_means = means()
        while not swarm.is_over:
            optimizer.zero_grad()
            (-model(torch.rand(4, side) * own_columns).mean(0).sum()).backward()
            optimizer.step()
            with Path(f"{folder}.risen").open("a") as file:
                print(json.dumps((means() - initial_means).tolist()), file=file)
            time.sleep(0.005)  # leaves the cores to the others
    digest = hashlib.sha256(
        b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    ).hexdigest()
    report(sample=sample(), digest=digest)


if __name__ == "__main__":
    report(source=gossip.__file__)
    while line := sys.stdin.readline():
        take_part(**json.loads(line))
