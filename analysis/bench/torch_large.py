"""Measures gossip's overhead for a PyTorch model of 125 million parameters, on two machines with a 100 mbit/s link.

    python analysis/bench/torch_large.py [--json] [--line 100mbit] [--seconds 60]

The model has the shape of GPT-2 small and trains on random tokens, with one thread per machine. `join_s` is how long
the second machine waited for the model. Step times are measured on the first machine, before and after that join.
`longest` is the longest step after the join, divided by the median step.
"""

from __future__ import annotations

import json
import time
from statistics import median

import _paths  # noqa: F401

from harness.cli import ArgumentParser, Option, print_result, run_script
from harness.live.lab import TIMEOUT_S, Lab, printed_json
from harness.live.netlab import machines

VOCAB_SIZE = 50_257
WIDTH = 768
LAYERS = 12
HEADS = 12
SEQUENCE_LENGTH = 32


def train(ip: str, ticket: str) -> None:
    """Join the swarm and train until killed. Prints a line of JSON after joining, and one for each step."""
    import torch
    from torch import nn

    from harness.live.torch_members import join

    torch.manual_seed(1 if ticket else 0)
    embedding = nn.Embedding(VOCAB_SIZE, WIDTH)
    # Larger weights make the gradients so tiny that the CPU takes ten times as long to compute with them.
    nn.init.normal_(embedding.weight, std=0.02)
    layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
    model = nn.Sequential(embedding, nn.TransformerEncoder(layer, LAYERS, enable_nested_tensor=False))
    # Without momentum, so that both processes fit into 24 GB of memory.
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    size = sum(parameter.numel() for parameter in model.parameters())
    start_time = time.monotonic()
    with join(model, optimizer, ticket, ip, folder=ip) as swarm:
        print(
            json.dumps({"join_s": time.monotonic() - start_time, "parameters": size, "ticket": swarm.ticket}),
            flush=True,
        )
        while True:
            start_time = time.monotonic()
            tokens = torch.randint(VOCAB_SIZE, (1, SEQUENCE_LENGTH))
            logits = model(tokens) @ embedding.weight.T  # tied, as in GPT-2
            nn.functional.cross_entropy(logits[0], tokens[0]).backward()
            optimizer.step()
            optimizer.zero_grad()
            print(json.dumps({"members": swarm.members, "step_s": time.monotonic() - start_time}), flush=True)


def main() -> None:
    args = ArgumentParser(
        __doc__, json=False, line=Option("100mbit", "bandwidth of the link"), seconds=60.0
    ).parse_args()
    with machines(2) as hosts, Lab() as lab:
        hosts.slow_down(args.line, "200kb")
        members = []
        join_report = {"ticket": ""}
        for host, seconds in zip(hosts, (args.seconds / 2, args.seconds), strict=True):
            members.append(lab.call(host.name, train, host.ip, join_report["ticket"], host=host))
            join_report = json.loads("{" + members[-1].wait_for_text("{", TIMEOUT_S))
            time.sleep(seconds)
        steps = printed_json(members[0])[1:]
        sent = hosts.bytes_sent()
    steps_alone_s, steps_together_s = (
        [step["step_s"] for step in steps if step["members"] == count] for count in (1, 2)
    )
    row = {
        "parameters": join_report["parameters"],
        "join_s": round(join_report["join_s"], 1),
        "step_alone_s": round(median(steps_alone_s), 3),
        "step_together_s": round(median(steps_together_s), 3),
        "longest": round(max(steps_together_s) / median(steps_together_s), 2),
        "mb_sent": [round(byte_count / 1e6, 1) for byte_count in sent],
    }
    print_result(row, args.json)


if __name__ == "__main__":
    run_script(main)
