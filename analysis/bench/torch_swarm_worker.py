"""One worker of torch_swarm.py: the same model, data and optimizer for every method.

torch_swarm_worker.py METHOD RATE SPLIT NUMBER WORKERS TEXT STEPS FOLDER IP
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from sparse_loco import heard, told
from text_model import Averaged, Text, from_4_bits, model_of, to_4_bits
from torch import distributed

EVALUATIONS = 40  # evaluations in a run


def mean(vector: Any) -> Any:
    """Over all workers, in float32."""
    distributed.all_reduce(vector)
    return vector / distributed.get_world_size()


def mean_in_4_bits(vector: Any) -> Any:
    """The same with 4 bits a number on the link: each worker adds up its part, and gives all others the mean of it."""
    workers, size = distributed.get_world_size(), len(vector)
    part = -(-size // workers // 256) * 256
    own = torch.nn.functional.pad(vector, (0, part * workers - size)).view(workers, part)
    parts = [torch.empty_like(each) for each in map(_packed, own)]
    _to_each([_packed(each) for each in own], parts)
    mean_part = torch.stack([_unpacked(each, part) for each in parts]).mean(0)
    found = [torch.empty_like(parts[0]) for _ in range(workers)]
    distributed.all_gather(found, _packed(mean_part))
    return torch.cat([_unpacked(each, part) for each in found])[:size]


def mean_of_told(vector: Any) -> Any:
    """The same of vectors that `heard` returned: each worker sends what it tells to all others."""
    own = told(vector)
    found = [torch.empty_like(own) for _ in range(distributed.get_world_size())]
    distributed.all_gather(found, own)
    return torch.stack([heard(each, len(vector)) for each in found]).mean(0)


MEANS = {"diloco4": mean_in_4_bits, "sparse": mean_of_told}


def _to_each(given: list[Any], taken: list[Any]) -> None:
    """Worker i gets given[i] of each worker."""
    rank, waits = distributed.get_rank(), []
    taken[rank].copy_(given[rank])
    for other in range(len(given)):
        if other != rank:
            waits += [distributed.isend(given[other], other), distributed.irecv(taken[other], other)]
    for each in waits:
        each.wait()


def _packed(vector: Any) -> Any:
    """uint8: two numbers a byte, and behind them the scales."""
    scales, levels = to_4_bits(vector)
    pairs = (levels.view(-1) + 8).to(torch.uint8).view(-1, 2)
    return torch.cat([pairs[:, 0] * 16 + pairs[:, 1], scales.view(-1).view(torch.uint8)])


def _unpacked(found: Any, size: int) -> Any:
    pairs, scales = found[: size // 2], found[size // 2 :].clone().view(torch.float32)
    levels = torch.stack([pairs // 16, pairs % 16], 1).view(-1).to(torch.int8) - 8
    return from_4_bits(scales.view(-1, 1), levels.view(len(scales), -1), size)


def main() -> None:
    method, rate, split, number, workers, text, steps, folder, ip = sys.argv[1:]
    torch.set_num_threads(1)
    model, data = model_of(1), Text(Path(text), split, int(number), int(workers))
    optimizer = torch.optim.AdamW(model.parameters(), lr=float(rate))
    log = Path(folder, f"{number}.jsonl").open("w", buffering=1)  # noqa: SIM115 - until the process ends

    def report_loss(step: int) -> None:
        log.write(json.dumps({"t": time.time(), "step": step, "loss": data.held_out_loss(model)}) + "\n")

    def run(after: Callable[[int], None], is_over: Callable[[], bool]) -> None:
        report_loss(0)
        for step in range(1, int(steps) + 1):
            loss = data.loss(model)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            after(step)
            if step % max(1, int(steps) // EVALUATIONS) == 0:
                report_loss(step)
            if is_over():
                break

    if not method.startswith("gossip"):
        name, _, every = method.rpartition("-")
        distributed.init_process_group("gloo", rank=int(number), world_size=int(workers))
        averaged = Averaged(name, model)

        def average(step: int) -> None:
            if step % int(every) == 0:
                averaged.takes(MEANS.get(name, mean)(averaged.gives()))

        run(average, lambda: False)
        return
    import gossip.torch

    ticket = Path(folder, "ticket")
    while number != "0" and not ticket.exists():
        time.sleep(0.05)
    joined = gossip.torch.join(
        model, optimizer, ticket.read_text() if number != "0" else "", steps=int(workers) * int(steps),
        listen=f"tcp://{ip}:7700", folder=Path(folder, f"run{number}"),
        upload=f"{method.partition('-')[2]} mbit/s" if "-" in method else "",
    )  # fmt: skip
    with joined as swarm:
        if number == "0":
            Path(folder, ".ticket").write_text(swarm.ticket)
            Path(folder, ".ticket").rename(ticket)
        while swarm.members < int(workers):
            time.sleep(0.02)
        run(lambda step: None, lambda: swarm.is_over)
    report_loss(int(steps))


if __name__ == "__main__":
    main()
