"""Trains a recipe with a rival method for a given time, and computes what the link adds to it.

All rivals have the recipe's batch on each member, its optimizer, and its number of warm-up steps, as they count steps.
"""

import math
from typing import NamedTuple

import torch
from torch import nn

from harness.rivals import overlapped, rounds, sparse_loco
from harness.rivals.packing import INT2
from harness.rivals.task import Vector
from harness.tasks.recipes.runner import RECIPES, Learner, Run

WARMUP_MAX = 0.5  # as a share of the run
SMOOTHING = 0.95  # of AdaScale's squared norms, in each step


class Rounds(NamedTuple):
    """The settings of "local", "diloco" and "sparse".

    Attributes:
        overlaps: Whether members train while updates are on the link, which is then always busy.
        wait: Otherwise, their time of waiting for the link as a multiple of their time of training.
        horizon: DiLoCo's outer momentum is 1 - 1 / horizon.
        period: SparseLoCo's steps in a round; it sends as many values as fit. The others send all, in 2 bits each.
    """

    overlaps: bool = False
    wait: float = 1.0
    horizon: float = 1.0
    period: float = 1.0


class RivalLearner(Learner):
    """A `rounds.Member`, in a run that is `length` times as long as the recipe."""

    def __init__(self, run: Run, length: float, number: int = 0, batches: int = 1) -> None:
        super().__init__(run, number, batches)
        self._warmup = min(WARMUP_MAX, self._recipe.warmup / length)

    def step(self, progress: float) -> float:
        super().step(progress)
        return self.optimizers[0].param_groups[0]["lr"]

    def read(self) -> Vector:
        return nn.utils.parameters_to_vector(self._trained).detach().numpy()

    def write(self, x: Vector) -> None:
        nn.utils.vector_to_parameters(torch.tensor(x), self._trained)


class AdaScaleLearner(RivalLearner):
    """DDP with AdaScale (Johnson et al. 2020, arXiv 2007.05105), for recipes with Adam.

    As in Pollux (arXiv 2008.12260), the gradients' norms are taken after Adam's division, and the rate gets the root of
    the gain.

    Attributes:
        gain: How many of one machine's steps the last step was worth, from 1 to the members.
    """

    def __init__(self, run: Run, length: float) -> None:
        super().__init__(run, length)
        self.gain = 1.0
        self._members = run.members
        self._base_rate = self._rate
        self._squared_norms = torch.zeros(2)  # of one member's gradient, and of the mean gradient

    def _backward(self) -> None:
        by_member = []
        for _ in range(self._members):
            super()._backward()
            by_member.append([tensor.grad for tensor in self._trained])
        self._squared_norms *= SMOOTHING
        for tensor, gradients in zip(self._trained, map(torch.stack, zip(*by_member, strict=True)), strict=True):
            tensor.grad = gradients.mean(0)
            if state := self.optimizers[-1].state.get(tensor):
                # The present gradients bound the quotient of a value that has had no gradient so far.
                divided = gradients / (state["exp_avg_sq"] + gradients.square().mean(0) / 100 + 1e-16).sqrt()
                self._squared_norms += torch.stack([divided.square().mean(0).sum(), divided.mean(0).square().sum()])
        own, mean = self._squared_norms.tolist()
        self.gain = min(self._members, own / mean) if mean else 1.0
        self._rate = self._base_rate * math.sqrt(self.gain)


def train_ddp(run: Run, length: float) -> dict[str, float]:
    """Train with "all-reduce" or "adascale" on a link that takes no time, for `length` times the recipe's steps.

    AdaScale counts each step as its gain. Returns the quality, and the "time" as a share of one machine's.
    """
    learner = AdaScaleLearner(run, length) if run.method == "adascale" else RivalLearner(run, length, 0, run.members)
    counted, steps = 0.0, 0
    while counted < length * run.steps:
        learner.step(counted / (length * run.steps))
        counted += learner.gain if isinstance(learner, AdaScaleLearner) else 1
        steps += 1
    return learner.quality() | {"time": steps / run.steps}


def train_in_rounds(run: Run, time: float, settings: Rounds, bytes_per_s: float) -> dict[str, float]:
    """Train with "local", "diloco" or "sparse" for about `time`, as a share of one machine's.

    Each member uploads `bytes_per_s`, without latency.

    Returns:
        The quality, the exact "time", and a member's "MB" without framing.
    """
    step_s, is_sparse = RECIPES[run.recipe].step_s, run.method == "sparse"
    size = RivalLearner(run, 1).read().size
    wait = 1.0 if settings.overlaps else settings.wait
    packing = INT2
    if is_sparse:
        affordable_bytes = wait * settings.period * step_s * bytes_per_s
        packing = sparse_loco.packing_for_budget(size, affordable_bytes / (run.members - 1))
    round_bytes = rounds.round_bytes(size, run.members, packing, is_sparse)
    round_steps = round_bytes / bytes_per_s / step_s  # a round's time on the link
    all_steps = time * run.steps
    waits = 1 if settings.overlaps else max(1, round(all_steps * wait / (1 + wait) / round_steps))
    steps = max(waits, round(all_steps - waits * round_steps))
    members = [RivalLearner(run, steps / run.steps, number) for number in range(run.members)]
    feedback = sparse_loco.FEEDBACK_DECAY if is_sparse else 1.0
    options = {"outer": (1.0, 1 - 1 / settings.horizon), "feedback": feedback, "all_gather": is_sparse}
    if settings.overlaps:
        count = overlapped.train(members, steps, math.ceil(round_steps), packing, **options)
    else:
        count = rounds.train(members, steps, waits * round_bytes, packing, **options)
    return members[0].quality() | {"time": (steps + waits * round_steps) / run.steps, "MB": count * round_bytes / 1e6}
