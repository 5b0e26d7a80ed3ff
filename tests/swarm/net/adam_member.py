"""Trains a small PyTorch model with Adam as a swarm member, under any version of gossip.

Prints its ticket, and finally its relative loss.

Usage: python adam_member.py FOLDER [TICKET]
"""

import sys
import time

import torch

import gossip.torch


def main(folder: str, ticket: str = "") -> None:
    torch.manual_seed(1)
    x, target = torch.randn(64, 32), torch.randn(32, 32)
    model = torch.nn.Linear(32, 32)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    with gossip.torch.join(model, optimizer, ticket, steps=10**9, listen="tcp://127.0.0.1:0", folder=folder) as swarm:
        print(swarm.ticket, flush=True)
        while not swarm.is_over:
            optimizer.zero_grad()
            (model(x) - x @ target).square().mean().backward()
            optimizer.step()
            time.sleep(0.01)  # leave CPU time for the other members
    print(((model(x) - x @ target).square().mean() / (x @ target).square().mean()).item())


if __name__ == "__main__":
    main(*sys.argv[1:])
