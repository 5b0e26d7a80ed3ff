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

import itertools
import math
import pydoc_data.topics
import random
import statistics
import time
from pathlib import Path
from typing import Any

import _paths  # noqa: F401
import torch
from live_swarm import SHAKESPEARE, Lab, report_list
from script import ArgumentParser, Option, main_of, some_of
from torch import nn
from torch_tasks import Member, Task, letters_of, text_task

from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset

DIGITS = ((0, 1, 2, 3), (4, 5, 6), (7, 8, 9))
LETTERS_MAX = 700_000  # of each kind of text
IID, NON_IID = ("iid", "random"), ("non-iid", "unlike")  # two names for each split
KEYS = ("task", "split", "share", "method", "rate", "seed")  # of a run


def convnet() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 8, 5, 2, 2), nn.BatchNorm2d(8), nn.ReLU(),
        nn.Conv2d(8, 16, 3, 2, 1), nn.BatchNorm2d(16), nn.ReLU(),
        nn.Flatten(), nn.Linear(16 * 49, 64), nn.ReLU(), nn.Linear(64, 10),
    )  # fmt: skip


def digits(is_iid: bool, share: float) -> Task:
    data = load_dataset(find_recipe("mnist"))
    x, test = (torch.tensor(each).permute(0, 3, 1, 2) / 255 for each in (data.train_images, data.test_images))
    y, truth = (torch.tensor(each).long() for each in (data.train_labels, data.test_labels))
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(7))
    common = order[: int(share * len(y))]
    own = [torch.cat([order[torch.isin(y[order], torch.tensor(classes))], common]) for classes in DIGITS]
    shards = [(x[order], y[order])] * len(own) if is_iid else [(x[each], y[each]) for each in own]
    return Task(convnet, shards, (test, truth), batch=64)


def texts(is_iid: bool, share: float) -> Task:
    draw = random.Random(1)
    pairs = [(draw.randrange(10**4), draw.randrange(10**4)) for _ in range(LETTERS_MAX // 15)]
    kinds = (
        SHAKESPEARE.read_text(encoding="utf-8"),
        "".join(path.read_text(encoding="utf-8") for path in sorted(Path(random.__file__).parent.glob("*.py"))[:60]),
        "".join(pydoc_data.topics.topics.values()),
        "".join(f"{a} + {b} = {a + b}\n" for a, b in pairs),
    )
    train, held_out = zip(*(letters_of(kind[:LETTERS_MAX]) for kind in kinds), strict=True)
    common = [each[: int(share * len(each))] for each in train]
    return text_task([torch.cat(train if is_iid else [own, *common]) for own in train], held_out, 50)


TASKS = {"digits": (digits, 0.001), "text": (texts, 0.002)}  # with their learning rates


def members_of(run: dict[str, Any]) -> list[Member]:
    make, rate = TASKS[run["task"]]
    task = make(run["split"] in IID, run["share"])
    return [Member(task, number, rate * run["rate"], run["seed"]) for number in range(len(task.shards))]


def all_reduce(members: list[Member], steps: int) -> tuple[float, float]:
    """Average gradients and running statistics in each step. Returns the loss and the accuracy."""
    for _ in range(steps):
        tensors = []
        for member in members:
            member.backward()
            buffers = filter(torch.is_floating_point, member.model.buffers())
            tensors.append([*(each.grad for each in member.model.parameters()), *buffers])
        for copies in zip(*tensors, strict=True):
            mean = torch.stack(copies).mean(0)
            for copy in copies:
                copy.copy_(mean)
        for member in members:
            member.optimizer.step()
    return members[0].evaluate()


def take_part(run: dict[str, Any], number: int, steps: int) -> tuple[float, float]:
    """One live member's process."""
    member = members_of(run)[number]
    with member.in_swarm(steps, scaling="members" if run["method"] == "gossip-scaled" else "none") as swarm:
        while not swarm.is_over:
            member.step()
    return member.evaluate()


def play(run: dict[str, Any], steps: int) -> dict[str, Any]:
    began, members = time.monotonic(), members_of(run)
    if run["method"].startswith("gossip"):
        with Lab() as lab:
            started = [lab.call(f"m{each.number}", take_part, run, each.number, steps) for each in members]
            ends = [process.result(math.inf) for process in started]
    else:
        ends = [all_reduce(members[:1] if run["method"] == "alone" else members, steps)]
    scores = [loss if run["task"] == "text" else 100 * accuracy for loss, accuracy in ends]
    mean, worst = statistics.fmean(scores), max(scores) if run["task"] == "text" else min(scores)
    return run | {"score": round(mean, 3), "worst": round(worst, 3), "seconds": round(time.monotonic() - began)}


def main() -> None:
    given = ArgumentParser(
        __doc__,
        json=False,
        tasks=some_of(TASKS),
        splits=Option(["unlike", "random"], choices=[*NON_IID, *IID]),
        methods=Option(["all-reduce", "gossip"], choices=["all-reduce", "gossip", "gossip-scaled", "alone"]),
        share=Option([0.0], "part of all data that everybody has"),
        seeds=[1, 2, 3],
        steps=Option(300, "of each member"),
        rates=Option([1.0], "multiples of the usual learning rate"),
    ).parse_args()
    runs = itertools.product(given.tasks, given.splits, given.share, given.methods, given.rates, given.seeds)
    report_list((play(dict(zip(KEYS, run, strict=True)), given.steps) for run in runs), given.json)


if __name__ == "__main__":
    main_of(main)
