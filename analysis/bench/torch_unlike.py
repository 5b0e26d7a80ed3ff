"""Compares gossip.torch with all-reduce on non-IID data, with one local process for each member (worker).

    python analysis/bench/torch_unlike.py [--json] [--tasks digits text] [--splits non-iid iid]
        [--methods all-reduce gossip] [--share 0 0.01] [--seeds 1 2 3] [--steps 300] [--rates 1 2 4]

    digits   three members with MNIST's digits 0-3, 4-6 and 7-9 train non_iid.py's convnet; the score is % correct
    text     four members with Shakespeare, Python code, Python's manual and arithmetic train a transformer; the score
             is its loss on held-out sequences of all four texts

These assignments of data are the split "non-iid" (also called "unlike"). With "iid" (or "random"), each member draws
from all data. With --share, the same small part of all data is added to each member's data.

All members train with AdamW on one thread, and make --steps steps. all-reduce is one model on batches as
large as all members' batches together, so batch normalisation sees all classes. gossip-scaled joins with
scaling="members", and "alone" is one member that trains without peers. A row has the mean and the worst score of the
final models. --rates are multiples of the task's learning rate: 0.001 for digits, 0.002 for text.
"""

from __future__ import annotations

import pydoc_data.topics
import random
import statistics
import time
from functools import partial
from pathlib import Path
from typing import Any

import _paths  # noqa: F401
import numpy as np
import torch

from harness.cli import ArgumentParser, Option, report, run_script, subset_option
from harness.grid import Row, grid
from harness.live.lab import SHAKESPEARE
from harness.live.torch_members import train_live_members
from harness.tasks.non_iid.pytorch import Learner
from harness.tasks.non_iid.setting import BATCH, Setting
from harness.tasks.torch_text import Member, text_task, tokenise_and_split
from harness.workloads import cached_dataset

DIGITS = ((0, 1, 2, 3), (4, 5, 6), (7, 8, 9))
TEXT_CHARS_MAX = 700_000  # of each kind of text
# The command line accepts two names for each split.
IID = ("iid", "random")
NON_IID = ("non-iid", "unlike")


def digits_learner(run: Row, *numbers: int) -> Learner:
    """Build a convnet learner that trains on the MNIST data of the members `numbers`."""
    labels = cached_dataset("mnist").train_labels
    order = np.random.default_rng(7).permutation(len(labels))
    common = order[: int(run["share"] * len(labels))]
    shards = [np.append(np.flatnonzero(np.isin(labels, DIGITS[number])), common) for number in numbers]
    setting = Setting("torch", "mnist", run["split"], "batch", run["steps"], run["seed"], run["rate"])
    shard = order if run["split"] in IID else np.concatenate(shards)
    return Learner(setting, numbers[0], shard, BATCH * len(numbers))


def text_learner(run: Row, *numbers: int) -> Member:
    """Build a transformer learner that trains on the texts of the members `numbers`."""
    rng = random.Random(1)
    pairs = [(rng.randrange(10**4), rng.randrange(10**4)) for _ in range(TEXT_CHARS_MAX // 15)]
    corpora = (
        SHAKESPEARE.read_text(encoding="utf-8"),
        "".join(path.read_text(encoding="utf-8") for path in sorted(Path(random.__file__).parent.glob("*.py"))[:60]),
        "".join(pydoc_data.topics.topics.values()),
        "".join(f"{a} + {b} = {a + b}\n" for a, b in pairs),
    )
    train, held_out = zip(*(tokenise_and_split(corpus[:TEXT_CHARS_MAX]) for corpus in corpora), strict=True)
    common = [tokens[: int(run["share"] * len(tokens))] for tokens in train]
    shards = [torch.cat(train if run["split"] in IID else [member_tokens, *common]) for member_tokens in train]
    return Member(text_task(shards, held_out, 50), numbers, 0.002 * run["rate"], run["seed"])


def percent_correct(learner: Learner) -> float:
    return 100 * learner.accuracy()


# For each task: the number of members, the function that builds a learner, and the function that scores it.
TASKS = {"digits": (3, digits_learner, percent_correct), "text": (4, text_learner, Member.loss)}


def measure(**run: Any) -> Row:
    start_time = time.monotonic()
    members, make, score = TASKS[run["task"]]
    # This also downloads the data before any live members start.
    learner = make(run, *range(members if run["method"] == "all-reduce" else 1))
    if run["method"].startswith("gossip"):
        scaling = "none" if run["method"] == "gossip" else "members"
        scores, _ = train_live_members(
            members, partial(make, run), score, steps=run["steps"] * members, scaling=scaling
        )
    else:
        for _ in range(run["steps"]):
            learner.step()
        scores = [score(learner)]
    mean = statistics.fmean(scores)
    worst = max(scores) if run["task"] == "text" else min(scores)
    return {"score": round(mean, 3), "worst": round(worst, 3), "seconds": round(time.monotonic() - start_time)}


def main() -> None:
    args = ArgumentParser(
        __doc__,
        json=False,
        tasks=subset_option(TASKS),
        splits=Option(["unlike", "random"], choices=[*NON_IID, *IID]),
        methods=Option(["all-reduce", "gossip"], choices=["all-reduce", "gossip", "gossip-scaled", "alone"]),
        share=Option([0.0], "part of all data that everybody has"),
        seeds=[1, 2, 3],
        steps=Option(300, "steps per member"),
        rates=Option([1.0], "multiples of the usual learning rate"),
    ).parse_args()
    axes = {"task": args.tasks, "split": args.splits, "share": args.share, "method": args.methods}
    report(grid(partial(measure, steps=args.steps), **axes, rate=args.rates, seed=args.seeds), args.json, key=None)


if __name__ == "__main__":
    run_script(main)
