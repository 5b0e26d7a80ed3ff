"""Do members with non-IID data learn as much as with all-reduce? Live members of gossip.torch on this machine.

    python analysis/bench/torch_unlike.py [--json] [--tasks digits text] [--splits non-iid iid]
        [--methods all-reduce gossip] [--share 0 0.01] [--seeds 1 2 3] [--steps 300] [--rates 1 2 4]

    digits   three members with MNIST's digits 0-3, 4-6 and 7-9 train a small convnet; the score is its accuracy in %
    text     four members with a play, Python's sources, its manual and sums train a small transformer; the score is
             its loss on held-out pieces of all four

That is the split "non-iid" (also called "unlike"). With "iid" (or "random"), each member draws from all data. With
--share, the same small part of all data is added to everybody's own.

All train with AdamW and make --steps steps, one process a member with one thread. all-reduce averages the
gradients in each step, in one process. gossip-scaled joins with scaling="members", and alone is one member
without a swarm. A row has the mean and the worst score of the members' final models.
--rates are multiples of the task's learning rate: 0.001 for digits, 0.002 for text.
"""

from __future__ import annotations

import argparse
import itertools
import json
import multiprocessing
import os
import pydoc_data.topics
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn

import gossip.torch
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset

sys.path.append(str(Path(__file__).parents[2] / "examples"))
from text import LENGTH, LETTERS, Writer

DIGITS = ((0, 1, 2, 3), (4, 5, 6), (7, 8, 9))
LETTERS_MAX = 700_000  # of each kind of text
HELD_OUT = 50  # pieces of each kind
PATIENCE_S = 900.0
IID, NON_IID = ("iid", "random"), ("non-iid", "unlike")  # two names for each split


class Task(Protocol):
    members: int
    rate: float

    def model(self) -> nn.Module: ...
    def loss(self, model: nn.Module, member: int, draw: torch.Generator) -> torch.Tensor:
        """Of the member's next batch."""

    def score(self, model: nn.Module) -> float: ...


class Digits:
    members, rate = len(DIGITS), 0.001

    def __init__(self, split: str, share: float) -> None:
        found = load_dataset(find_recipe("mnist"))
        self._x, self._test = (
            torch.tensor(each).permute(0, 3, 1, 2).float().div_(255) for each in (found.train_images, found.test_images)
        )
        self._y, self._truth = (torch.tensor(each).long() for each in (found.train_labels, found.test_labels))
        everything = torch.randperm(len(self._y), generator=torch.Generator().manual_seed(7))
        common = everything[: int(share * len(everything))]
        self._own = [
            torch.cat([everything[torch.isin(self._y[everything], torch.tensor(each))], common]) for each in DIGITS
        ]
        if split in IID:
            self._own = [everything] * self.members

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(1, 8, 5, 2, 2), nn.BatchNorm2d(8), nn.ReLU(),
            nn.Conv2d(8, 16, 3, 2, 1), nn.BatchNorm2d(16), nn.ReLU(),
            nn.Flatten(), nn.Linear(16 * 49, 64), nn.ReLU(), nn.Linear(64, 10),
        )  # fmt: skip

    def loss(self, model: nn.Module, member: int, draw: torch.Generator) -> torch.Tensor:
        chosen = self._own[member][torch.randint(len(self._own[member]), (64,), generator=draw)]
        return nn.functional.cross_entropy(model(self._x[chosen]), self._y[chosen])

    def score(self, model: nn.Module) -> float:
        said = torch.cat([model(part).argmax(1) for part in self._test.split(1000)])
        return 100 * float((said == self._truth).float().mean())


class Texts:
    members, rate = 4, 0.002

    def __init__(self, split: str, share: float) -> None:
        draw = random.Random(1)
        pairs = [(draw.randrange(10**4), draw.randrange(10**4)) for _ in range(LETTERS_MAX // 15)]
        sources = sorted(Path(os.__file__).parent.glob("*.py"))
        kinds = (
            Path(os.environ.get("GOSSIP_DATA", "."), "text", "tinyshakespeare.txt").read_text(encoding="utf-8"),
            "".join(path.read_text(encoding="utf-8") for path in sources[:60]),
            "".join(pydoc_data.topics.topics.values()),
            "".join(f"{a} + {b} = {a + b}\n" for a, b in pairs),
        )
        codes = [torch.tensor([min(ord(each), LETTERS - 1) for each in kind[:LETTERS_MAX]]) for kind in kinds]
        train = [each[: int(0.9 * len(each))] for each in codes]
        common = torch.cat([each[: int(share * len(each))] for each in train])
        self._own = [torch.cat([each, common]) for each in train]
        if split in IID:
            self._own = [torch.cat(train)] * self.members
        fixed = torch.Generator().manual_seed(7)
        self._test = torch.cat([self._pieces(each[int(0.9 * len(each)) :], HELD_OUT, fixed) for each in codes])

    def model(self) -> nn.Module:
        return Writer()

    def loss(self, model: nn.Module, member: int, draw: torch.Generator) -> torch.Tensor:
        return self._loss(model, self._pieces(self._own[member], 8, draw))

    def score(self, model: nn.Module) -> float:
        return float(self._loss(model, self._test))

    @staticmethod
    def _pieces(codes: torch.Tensor, count: int, draw: torch.Generator) -> torch.Tensor:
        starts = torch.randint(len(codes) - LENGTH - 1, (count,), generator=draw)
        return torch.stack([codes[start : start + LENGTH + 1] for start in starts.tolist()])

    @staticmethod
    def _loss(model: nn.Module, pieces: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(pieces[:, :-1]).transpose(1, 2), pieces[:, 1:])


TASKS: dict[str, type[Digits] | type[Texts]] = {"digits": Digits, "text": Texts}


class Worker:
    """A model and its optimizer, with the data of one member."""

    def __init__(self, task: Task, number: int, seed: int, rate: float = 1.0) -> None:
        torch.manual_seed(seed)
        self.task, self.model = task, task.model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=rate * task.rate)
        self._draw = torch.Generator().manual_seed(100 * seed + number)
        self._number = number

    def find_gradients(self) -> None:
        self.optimizer.zero_grad()
        self.task.loss(self.model, self._number, self._draw).backward()

    def score(self) -> float:
        self.model.eval()
        with torch.no_grad():
            return self.task.score(self.model)


class Run(NamedTuple):
    """What a row of the table is about. rate: a multiple of the task's."""

    task: str
    split: str
    share: float
    method: str
    rate: float
    seed: int


def all_reduce(run: Run, steps: int) -> list[float]:
    task = TASKS[run.task](run.split, run.share)
    workers = [Worker(task, number, run.seed, run.rate) for number in range(task.members)]
    for _ in range(steps):
        for worker in workers:
            worker.find_gradients()
        with torch.no_grad():
            _average([[each.grad for each in worker.model.parameters()] for worker in workers])
            for worker in workers:
                worker.optimizer.step()
            _average([[each for each in worker.model.buffers() if each.is_floating_point()] for worker in workers])
    return [workers[0].score()]


def alone(run: Run, steps: int) -> list[float]:
    worker = Worker(TASKS[run.task](run.split, run.share), 0, run.seed, run.rate)
    for _ in range(steps):
        worker.find_gradients()
        worker.optimizer.step()
    return [worker.score()]


def _average(copies: Sequence[Sequence[Any]]) -> None:
    for same in zip(*copies, strict=True):
        mean = torch.stack(same).mean(0)
        for each in same:
            each.copy_(mean)


def member(run: Run, number: int, steps: int, shared: Any, folder: str) -> None:
    """One member, in a process of its own. shared: a barrier, and queues for the ticket and the scores."""
    torch.set_num_threads(1)
    all_are_ready, tickets, scores = shared
    task = TASKS[run.task](run.split, run.share)
    worker = Worker(task, number, run.seed, run.rate)
    ticket = tickets.get(timeout=PATIENCE_S) if number else ""
    joined = gossip.torch.join(
        worker.model, worker.optimizer, ticket, steps=steps * task.members, listen="tcp://127.0.0.1:0",
        folder=Path(folder, f"{number}"), scaling="members" if run.method == "gossip-scaled" else "none",
    )  # fmt: skip
    with joined as swarm:
        if not number:
            for _ in range(task.members - 1):
                tickets.put(swarm.ticket)
        all_are_ready.wait(PATIENCE_S)
        while not swarm.is_over:
            worker.find_gradients()
            worker.optimizer.step()
    scores.put(worker.score())


def live(run: Run, steps: int) -> list[float]:
    processes, members = multiprocessing.get_context("spawn"), TASKS[run.task].members
    shared = processes.Barrier(members), processes.Queue(), processes.Queue()
    with tempfile.TemporaryDirectory() as folder:
        started = [
            processes.Process(target=member, args=(run, number, steps, shared, folder)) for number in range(members)
        ]
        for each in started:
            each.start()
        found = [shared[2].get(timeout=PATIENCE_S) for _ in started]
        for each in started:
            each.join(PATIENCE_S)
    return found


METHODS = {"all-reduce": all_reduce, "gossip": live, "gossip-scaled": live, "alone": alone}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--splits", nargs="+", choices=[*NON_IID, *IID], default=["unlike", "random"])
    parser.add_argument("--methods", nargs="+", choices=list(METHODS), default=["all-reduce", "gossip"])
    parser.add_argument("--share", nargs="+", type=float, default=[0.0], help="part of all data that everybody has")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=300, help="of each member")
    parser.add_argument("--rates", nargs="+", type=float, default=[1.0], help="multiples of the usual learning rate")
    given = parser.parse_args()
    torch.set_num_threads(1)
    rows: list[dict[str, Any]] = []
    for asked in itertools.product(given.tasks, given.splits, given.share, given.methods, given.rates, given.seeds):
        run, began = Run(*asked), time.monotonic()
        scores = METHODS[run.method](run, given.steps)
        worst = max(scores) if run.task == "text" else min(scores)
        rows.append(
            run._asdict()
            | {"score": round(statistics.fmean(scores), 3), "worst": round(worst, 3)}
            | {"seconds": round(time.monotonic() - began)}
        )
        if not given.json:
            print("  ".join(f"{key} {value}" for key, value in rows[-1].items()), flush=True)
    if given.json:
        print(json.dumps(rows))


if __name__ == "__main__":
    main()
