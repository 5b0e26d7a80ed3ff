"""One worker of a PyTorch job over gloo: local SGD, with parameters averaged every few steps, or DDP.

Needs PyTorch and nothing else. analysis/bench/live.py starts four workers and writes their --data. A worker prints JSON
lines: when it begins, and the accuracy of its own model now and then and at the end. After SIGTERM it evaluates the
model once more and ends.

    python torch_worker.py --rank 0 --world 4 --master 10.0.0.1:29500 --data shard0.npz --every 128 --rate 0.05 ...
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import time
from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

EVALUATIONS, EVALUATION_SAMPLES = 40, 1_000  # evaluations per run, and held-out samples in each
PATIENCE_S = 600  # gloo's timeout: longer than any run here


def tell(event: str, **fields: object) -> None:
    print(json.dumps({"t": time.time(), "event": event, **fields}), flush=True)


def stop(number: int, frame: object) -> None:
    raise SystemExit(0)


class Worker:
    """Model, data and optimizer of one rank."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        data = np.load(options.data)
        self.images, self.test_images = (
            (torch.from_numpy(data[name]).float() / 255 - float(data["mean"])) / float(data["std"])
            for name in ("images", "test_images")
        )
        self.labels, self.test_labels = (torch.from_numpy(data[name]).long() for name in ("labels", "test_labels"))
        weights = [torch.from_numpy(data[name]) for name in data.files if name.startswith("start")]
        layers: list[nn.Module] = []
        for weight in weights[::2]:
            layers += [nn.Linear(weight.shape[1], weight.shape[0]), nn.ReLU()]
        self.model = nn.Sequential(*layers[:-1])
        with torch.no_grad():
            for parameter, value in zip(self.model.parameters(), weights, strict=True):
                parameter.copy_(value)
        self.optimizer = torch.optim.SGD(self.model.parameters(), options.rate, options.momentum)
        self.steps_total = options.samples // (options.batch * options.world)
        self.order = torch.empty(0, dtype=torch.long)

    def next_batch(self) -> torch.Tensor:
        """Indices of the next samples: each once per epoch, in random order."""
        while len(self.order) < self.options.batch:
            self.order = torch.cat([self.order, torch.randperm(len(self.labels))])
        picked, self.order = self.order[: self.options.batch], self.order[self.options.batch :]
        return picked

    def step(self, called: nn.Module, number: int) -> None:
        """called: the model, or DDP's wrapper of it."""
        picked = self.next_batch()
        self.optimizer.param_groups[0]["lr"] = self.rate_at(number / self.steps_total)
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(called(self.images[picked]), self.labels[picked]).backward()
        self.optimizer.step()

    def rate_at(self, progress: float) -> float:
        """A linear warm-up, then half a cosine, as in gossip.training.trainer."""
        peak, warmup = self.options.rate, self.options.warmup
        if progress < warmup:
            return peak * progress / warmup
        return peak * 0.5 * (1 + math.cos(math.pi * (progress - warmup) / (1 - warmup)))

    @torch.no_grad()
    def average(self) -> None:
        """Average the parameters as one flat vector, which takes the fewest messages."""
        x = parameters_to_vector(self.model.parameters())
        dist.all_reduce(x)
        vector_to_parameters(x / self.options.world, self.model.parameters())

    @torch.no_grad()
    def accuracy(self, samples: int) -> float:
        """The accuracy on so many held-out samples, the same each time."""
        stride = max(1, len(self.test_labels) // samples)
        found = self.model(self.test_images[::stride][:samples]).argmax(1)
        return (found == self.test_labels[::stride][:samples]).float().mean().item()

    def train(self) -> None:
        every = self.options.every
        called = nn.parallel.DistributedDataParallel(self.model) if every == 0 else self.model
        # One-time work of the first pass is done before time is taken.
        nn.functional.cross_entropy(called(self.images[:1]), self.labels[:1]).backward()
        self.average()
        tell("training")
        # Models are evaluated right after an average, when they are at their best. Where averages are rarer than
        # evaluations, each average has one in addition.
        evaluate_every = max(1, self.steps_total // EVALUATIONS)
        if 0 < every < evaluate_every:
            evaluate_every -= evaluate_every % every
        for number in range(self.steps_total):
            self.step(called, number)
            has_averaged = every > 0 and (number + 1) % every == 0
            if has_averaged:
                self.average()
            if (number + 1) % evaluate_every == 0 or (has_averaged and every > evaluate_every):
                tell("evaluated", accuracy=self.accuracy(EVALUATION_SAMPLES), step=number + 1)
        self.average()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--world", type=int, required=True)
    parser.add_argument("--master", required=True, metavar="HOST:PORT", help="where rank 0 listens")
    parser.add_argument("--data", required=True, help="images, labels, test_images, test_labels, mean, std, start*")
    parser.add_argument("--every", type=int, required=True, help="steps between two averages; 0: DDP, every gradient")
    parser.add_argument("--rate", type=float, required=True, help="the learning rate's peak")
    parser.add_argument("--samples", type=int, required=True, help="of all workers together")
    parser.add_argument("--batch", type=int, default=32)
    parser.add_argument("--momentum", type=float, default=0.9)
    parser.add_argument("--warmup", type=float, default=0.03)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, stop)
    torch.set_num_threads(1)
    torch.manual_seed(options.rank)
    worker = Worker(options)
    store, patience = f"tcp://{options.master}", timedelta(seconds=PATIENCE_S)
    dist.init_process_group("gloo", store, patience, world_size=options.world, rank=options.rank)
    try:
        worker.train()
    except SystemExit:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    held_out = len(worker.test_labels)
    tell("finished", accuracy=worker.accuracy(held_out), looked_at=held_out)
    os._exit(0)  # without gloo's goodbye: the others may have ended already


if __name__ == "__main__":
    main()
