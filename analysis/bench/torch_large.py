"""A PyTorch model of 125 million parameters on two machines with a link of 100 mbit/s: what does the swarm cost it?

    python analysis/bench/torch_large.py [--json] [--line 100mbit] [--seconds 60]

The model has the shape of GPT-2 small and trains on random letters, each machine with one thread. *join* is how long
the second one waited for the model; *steps* are those of the first: alone, then with the other.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from netlab import machines

LETTERS, WIDTH, LAYERS, HEADS, LENGTH = 50_257, 768, 12, 12, 32


def train(number: int, ip: str, folder: Path, seconds: float) -> None:
    """One machine's loop. Prints what it found as JSON."""
    import torch
    from torch import nn

    import gossip.torch

    torch.set_num_threads(1)
    torch.manual_seed(number)
    letters = nn.Embedding(LETTERS, WIDTH)
    nn.init.normal_(letters.weight, std=0.02)  # larger ones make gradients so small that a CPU needs ten times as long
    layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
    model = nn.Sequential(letters, nn.TransformerEncoder(layer, LAYERS, enable_nested_tensor=False))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)  # without momentum, so that 24 GB are enough for two
    ticket, began = folder / "ticket", time.monotonic()
    joined = gossip.torch.join(
        model, optimizer, ticket.read_text() if number else "", steps=10**9, listen=f"tcp://{ip}:7700",
        folder=folder / f"run{number}",
    )  # fmt: skip
    took = time.monotonic() - began
    steps: dict[int, list[float]] = {1: [], 2: []}  # by how many trained
    with joined as swarm:
        ticket.write_text(swarm.ticket)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            now = time.monotonic()
            codes = torch.randint(LETTERS, (1, LENGTH))
            found = model(codes) @ letters.weight.T  # tied, as in GPT-2
            nn.functional.cross_entropy(found[0], codes[0]).backward()
            optimizer.step()
            optimizer.zero_grad()
            steps[min(2, swarm.members)].append(time.monotonic() - now)
        size = sum(each.numel() for each in model.parameters())
        print(json.dumps({"join_s": took, "parameters": size, "steps": steps}), flush=True)
        os._exit(0)  # no last averaging of a run that has no end


def main() -> None:
    if len(sys.argv) == 5 and sys.argv[1].isdigit():
        train(int(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), float(sys.argv[4]))
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--line", default="100mbit")
    parser.add_argument("--seconds", type=float, default=60.0)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as text, machines(2) as found:
        found.slow_down(given.line, "200kb")
        processes = []
        for number, seconds in enumerate((2 * given.seconds, given.seconds)):
            words = [*found[number].prefix, sys.executable, __file__, str(number), found[number].ip, text, str(seconds)]
            processes.append(subprocess.Popen(words, stdout=subprocess.PIPE, text=True))
            while number == 0 and not Path(text, "ticket").exists():
                time.sleep(0.1)
            time.sleep(given.seconds / 2 if number == 0 else 0.0)
        told: list[dict[str, Any]] = [json.loads(process.communicate()[0]) for process in processes]
        sent = found.bytes_sent()
    alone, together = (told[0]["steps"][count] for count in ("1", "2"))
    row = {
        "parameters": told[0]["parameters"],
        "join_s": round(told[1]["join_s"], 1),
        "step_alone_s": round(statistics.median(alone), 3),
        "step_together_s": round(statistics.median(together), 3),
        "longest": round(max(together) / statistics.median(together), 2),
        "mb_sent": [round(each / 1e6, 1) for each in sent],
    }
    print(json.dumps(row) if given.json else "  ".join(f"{name} {value}" for name, value in row.items()))


if __name__ == "__main__":
    main()
