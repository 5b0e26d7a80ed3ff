"""Measures gossip's overhead for a PyTorch model of 125 million parameters, on two machines with a 100 mbit/s link.

    python analysis/bench/torch_large.py [--json] [--line 100mbit] [--seconds 60]

The model has the shape of GPT-2 small and trains on random tokens, with one thread per machine. `join_s` is how long
the second machine waited for the model. Step times are those of the first machine, before and after that join.
"""

from __future__ import annotations

import json
import time
from statistics import median

import _paths  # noqa: F401
from netlab import machines

from harness.cli import ArgumentParser, main_of, show
from harness.live.lab import PATIENCE_S, Lab, printed

LETTERS = 50_257
WIDTH = 768
LAYERS = 12
HEADS = 12
LENGTH = 32


def train(ip: str, ticket: str) -> None:
    """Join the swarm and train until killed. Prints a line of JSON after joining, and one for each step."""
    import torch
    from torch import nn

    from harness.live.torch_members import join

    torch.manual_seed(1 if ticket else 0)
    letters = nn.Embedding(LETTERS, WIDTH)
    # Larger weights make the gradients so small that a CPU needs ten times as long.
    nn.init.normal_(letters.weight, std=0.02)
    layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
    model = nn.Sequential(letters, nn.TransformerEncoder(layer, LAYERS, enable_nested_tensor=False))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)  # without momentum, so that 24 GB are enough for two
    size = sum(each.numel() for each in model.parameters())
    began = time.monotonic()
    with join(model, optimizer, ticket, ip, folder=ip) as swarm:
        print(json.dumps({"join_s": time.monotonic() - began, "parameters": size, "ticket": swarm.ticket}), flush=True)
        while True:
            began = time.monotonic()
            codes = torch.randint(LETTERS, (1, LENGTH))
            logits = model(codes) @ letters.weight.T  # tied, as in GPT-2
            nn.functional.cross_entropy(logits[0], codes[0]).backward()
            optimizer.step()
            optimizer.zero_grad()
            print(json.dumps({"members": swarm.members, "step_s": time.monotonic() - began}), flush=True)


def main() -> None:
    given = ArgumentParser(
        __doc__, json=False, line=Option("100mbit", "bandwidth of the link"), seconds=60.0
    ).parse_args()
    with machines(2) as hosts, Lab() as lab:
        hosts.slow_down(given.line, "200kb")
        members = []
        joined = {"ticket": ""}
        for host, seconds in zip(hosts, (given.seconds / 2, given.seconds), strict=True):
            members.append(lab.call(host.name, train, host.ip, joined["ticket"], host=host))
            joined = json.loads("{" + members[-1].wait_for_text("{", PATIENCE_S))
            time.sleep(seconds)
        steps = printed(members[0])[1:]
        sent = hosts.bytes_sent()
    alone, together = ([step["step_s"] for step in steps if step["members"] == count] for count in (1, 2))
    row = {
        "parameters": joined["parameters"],
        "join_s": round(joined["join_s"], 1),
        "step_alone_s": round(median(alone), 3),
        "step_together_s": round(median(together), 3),
        "longest": round(max(together) / median(together), 2),
        "mb_sent": [round(each / 1e6, 1) for each in sent],
    }
    show(row, given.json)


if __name__ == "__main__":
    main_of(main)
