"""One worker of a PyTorch job over gloo: local SGD, with parameters averaged every few steps, or DDP.

Needs PyTorch. analysis/bench/live.py starts four workers and writes their --data. A worker prints JSON
lines: when it begins, and the accuracy of its own model now and then and at the end. After SIGTERM it evaluates the
model once more and ends.

    python torch_worker.py --rank 0 --world 4 --master 10.0.0.1:29500 --data shard0.npz --every 128 --rate 0.05 ...
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import signal
import sys
import time
from argparse import Namespace
from datetime import timedelta

import _paths  # noqa: F401
import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.model_averaging.utils import average_parameters

from harness.cli import ArgumentParser, Option, run_script
from harness.live.torch_shards import load_shard

EVALUATIONS = 40  # per run
EVALUATION_SAMPLES = 1_000
TIMEOUT = timedelta(minutes=10)  # for gloo's operations; longer than any run here


def emit(event: str, **fields: object) -> None:
    print(json.dumps({"t": time.time(), "event": event, **fields}), flush=True)


@torch.no_grad()
def accuracy(model: nn.Module, data: dict[str, Tensor], samples: int) -> float:
    """Return the accuracy on a fixed subset of `samples` held-out samples."""
    stride = max(1, len(data["test_labels"]) // samples)
    images, labels = (data[name][::stride][:samples] for name in ("test_images", "test_labels"))
    return (model(images).argmax(1) == labels).float().mean().item()


def schedule(progress: float, warmup: float) -> float:
    """Return the share of the peak rate: a linear warm-up, then half a cosine, as in gossip's trainer."""
    return progress / warmup if progress < warmup else (1 + math.cos(math.pi * (progress - warmup) / (1 - warmup))) / 2


def train(model: nn.Module, data: dict[str, Tensor], args: Namespace) -> None:
    images = data["images"]
    labels = data["labels"]
    steps = args.samples // (args.batch * args.world)
    order = torch.cat([torch.randperm(len(labels)) for _ in range(steps * args.batch // len(labels) + 1)])
    optimizer = torch.optim.SGD(model.parameters(), args.rate, args.momentum)
    wrapped_model = model if args.every else nn.parallel.DistributedDataParallel(model)
    # Models are evaluated right after averaging, when they are at their best. If averaging is rarer than evaluation,
    # an additional evaluation follows each averaging.
    evaluate_every = max(1, steps // EVALUATIONS)
    if 0 < args.every < evaluate_every:
        evaluate_every -= evaluate_every % args.every
    nn.functional.cross_entropy(wrapped_model(images[:1]), labels[:1]).backward()  # warm up before timing starts
    average_parameters(model.parameters(), None)
    emit("training")
    for step, batch in enumerate(order.split(args.batch)[:steps], 1):
        optimizer.param_groups[0]["lr"] = args.rate * schedule((step - 1) / steps, args.warmup)
        optimizer.zero_grad()
        nn.functional.cross_entropy(wrapped_model(images[batch]), labels[batch]).backward()
        optimizer.step()
        is_averaging_step = args.every and step % args.every == 0
        if is_averaging_step:
            average_parameters(model.parameters(), None)
        if step % evaluate_every == 0 or (is_averaging_step and args.every > evaluate_every):
            emit("evaluated", accuracy=accuracy(model, data, EVALUATION_SAMPLES), step=step)
    average_parameters(model.parameters(), None)


def main() -> None:
    args = ArgumentParser(
        __doc__,
        rank=Option(type=int, required=True),
        world=Option(type=int, required=True),
        master=Option(None, "where rank 0 listens", required=True, metavar="HOST:PORT"),
        data=Option(None, "images, labels, test_images, test_labels, mean, std, start*", required=True),
        every=Option(None, "steps between two averages; 0: DDP, every gradient", type=int, required=True),
        rate=Option(None, "the learning rate's peak", type=float, required=True),
        samples=Option(None, "training samples of all workers together", type=int, required=True),
        batch=32,
        momentum=0.9,
        warmup=0.03,
    ).parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    torch.set_num_threads(1)
    torch.manual_seed(args.rank)
    model, data = load_shard(args.data)
    distributed.init_process_group("gloo", f"tcp://{args.master}", TIMEOUT, world_size=args.world, rank=args.rank)
    with contextlib.suppress(SystemExit):
        train(model, data, args)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    held_out = len(data["test_labels"])
    # As in a gossip node's events, `looked_at` is the number of evaluated samples.
    emit("finished", accuracy=accuracy(model, data, held_out), looked_at=held_out)
    os._exit(0)  # skip gloo's shutdown, since the other workers may have ended already


if __name__ == "__main__":
    run_script(main)
