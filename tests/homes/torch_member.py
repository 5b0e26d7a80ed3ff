"""A PyTorch member that trains slowly. As a joiner, it prints how many models `swarm.mean()` averages.

python tests/homes/torch_member.py ... (meet HOST:PORT | join TICKET)
"""

from __future__ import annotations

import sys
import time

import torch

import gossip.torch as gossip


def main(verb: str, where: str) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    entry = {"meet": where, "steps": 10**9} if verb == "meet" else {"ticket": where}
    with gossip.join(model, optimizer, folder=verb, **entry) as swarm:
        print("ticket", swarm.ticket, flush=True)
        wants_mean = verb == "join"
        while True:
            model(torch.randn(8, 64)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.05)
            if wants_mean and swarm.members == 2:
                wants_mean = False
                with swarm.mean(within_s=60) as models:
                    print("models", models, flush=True)


if __name__ == "__main__":
    main(*sys.argv[-2:])
