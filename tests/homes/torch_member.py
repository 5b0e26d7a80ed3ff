"""A slow PyTorch training loop that takes part in a gossip run, for the home network tests.

With `meet`, it starts a run, using the rendezvous server at HOST:PORT. With `join`, it joins a run with the ticket that
the first process printed, and prints how many models `swarm.mean()` averages.

Usage: python tests/homes/torch_member.py ... (meet HOST:PORT | join TICKET)

Only the last two arguments are read.
"""

import sys
import time

import torch

import gossip.torch as gossip


def main(mode: str, address_or_ticket: str) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    join_options = {"meet": address_or_ticket, "steps": 10**9} if mode == "meet" else {"ticket": address_or_ticket}
    with gossip.join(model, optimizer, folder=mode, **join_options) as swarm:
        print("ticket", swarm.ticket, flush=True)
        wants_mean = mode == "join"
        while True:
            model(torch.randn(8, 64)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.05)
            if wants_mean and swarm.members == 2:
                wants_mean = False
                with swarm.mean(within_s=60) as model_count:
                    print("models", model_count, flush=True)


if __name__ == "__main__":
    main(*sys.argv[-2:])
