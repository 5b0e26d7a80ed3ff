"""Trains with gossip or a rival method on a budget of bits per parameter and step, for bench/bandwidth.py."""

from __future__ import annotations

import importlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gossip.errors import SpecError
from gossip.rule import Rule
from gossip.util.overrides import with_overrides
from harness.rivals import rounds, sparse_loco
from harness.rivals.packing import FP32, INT2, INT4, SIGNS
from harness.tasks.bandwidth.setting import DELAY_S, Setting

PACKINGS = {1: SIGNS, 2: INT2, 4: INT4}  # the compressor for each number of bits per value
# SparseLoCo's local steps per round for each task, at a budget of 0.025 bits.
SPARSE_PERIODS = {"text": 20, "convnet": 45}
# The rivals' budget on unlimited links. It is more than gossip uses on such links.
RIVAL_BITS_MAX = 1.0


@dataclass(frozen=True, kw_only=True)
class RivalSettings:
    """The settings of a method that trains in rounds."""

    width: int = 2  # bits for each value of local SGD and DiLoCo
    period: float = 0.0  # SparseLoCo's steps in a round
    feedback: float = 1.0  # error feedback: the fraction of the compression error that is added to the next update
    outer_rate: float = 1.0
    momentum: float = 0.0

    def __post_init__(self) -> None:
        if self.width not in PACKINGS:
            raise SpecError(f"width={self.width}: expected one of {', '.join(map(str, PACKINGS))}")


def tuned_rival_settings(setting: Setting) -> RivalSettings:
    """Return the hyperparameters of the setting's rival method.

    They were chosen from single runs on seed 1 with non-IID data at 0.025 bits, and are extrapolated to other budgets.
    In these runs' results, a plain number is the loss on the text task, and a percentage is the convnet's accuracy:

    local SGD    2 bits: 2.177, 50.6 %.  Signs: 2.172, 49.7 %.
    DiLoCo       outer rate 1 and momentum 0.5: 2.113, 52.0 %.  Outer rate 0.7 and momentum 0.8: 46.8 %.
    SparseLoCo   20 steps per round: 49.7 %, or 46.6 % with feedback 1. At twice the learning rate: 50.4 %, or 52.4 %
                 with 45 steps per round.
    """
    bits = min(setting.bits, RIVAL_BITS_MAX)
    # A larger budget raises the number of rounds and the values per round by the same factor.
    if setting.method == "sparse":
        return RivalSettings(
            period=SPARSE_PERIODS[setting.task] * math.sqrt(0.025 / bits), feedback=sparse_loco.FEEDBACK_DECAY
        )
    # A total of 15 bits per parameter allows five rounds. With fewer rounds, use less momentum, because there is no
    # time to correct an overshoot.
    if setting.method == "diloco":
        return RivalSettings(momentum=0.5 if bits * setting.steps >= 15 else 0.25)
    return RivalSettings()


def train_in_rounds(setting: Setting, members: Sequence[Any], rival: RivalSettings) -> dict[str, float]:
    """Train the members with a rival method, and return its costs.

    The metric "seconds" includes waiting for each round's messages. "seconds_overlapped" includes only the last round's
    wait: it is a lower bound for a variant that overlaps communication with training.
    """
    size = members[0].read().size
    steps = setting.steps
    is_sparse = setting.method == "sparse"
    budget = min(setting.bits, RIVAL_BITS_MAX) * size * steps / 8
    packing = PACKINGS[rival.width]
    is_statistic = members[0].is_statistic()
    # BatchNorm's running statistics do not affect training, so only the last round has to carry them.
    statistics_bytes = 0 if is_statistic is None else rounds.round_bytes(is_statistic.sum(), len(members), FP32)
    if is_sparse:
        round_count = max(1, round(steps / max(1, rival.period)))
        packing = sparse_loco.packing_for_budget(size, (budget - statistics_bytes) / round_count / (len(members) - 1))
    round_bytes = rounds.round_bytes(size, len(members), packing, is_sparse)
    if is_sparse:
        budget = (budget - statistics_bytes) // round_bytes * round_bytes
    options = {"outer": (rival.outer_rate, rival.momentum), "feedback": rival.feedback, "all_gather": is_sparse}
    round_count = rounds.train(members, steps, budget, packing, is_statistic=is_statistic, **options)
    round_s = round_bytes / setting.upload_bytes_per_s(size) + (1 if is_sparse else 2) * DELAY_S
    costs = setting.costs(
        size, steps, round_count * round_bytes + statistics_bytes, steps * setting.step_s + round_count * round_s
    )
    return costs | {"seconds_overlapped": steps * setting.step_s + round_s, "rounds": round_count}


def measure(setting: Setting, rule: Rule, rival: Mapping[str, Any]) -> dict[str, float]:
    """Train with the setting's method, and return the final model quality and the communication costs.

    Args:
        setting: The task, the method and the budget.
        rule: The update rule, if the method is gossip.
        rival: Overrides for fields of `RivalSettings`, if the method trains in rounds.
    """
    task = importlib.import_module(f"harness.tasks.bandwidth.{setting.task}")  # only the text task needs PyTorch
    if setting.method.startswith("gossip"):
        return task.simulate_swarm(setting, rule)
    if setting.method not in ("alone", "all-reduce"):
        members = [task.Learner(setting, number) for number in range(setting.members)]
        costs = train_in_rounds(setting, members, with_overrides(tuned_rival_settings(setting), rival))
        return members[0].quality() | costs  # all members end with the same model
    batches = 1 if setting.method == "alone" else setting.members
    learner = task.Learner(setting if batches == 1 else setting._replace(split="iid"), 0, batches)
    for step in range(setting.steps):
        learner.step(step / setting.steps)
    size = learner.read().size
    steps = setting.steps
    return learner.quality() | setting.costs(
        size, steps, steps * rounds.round_bytes(size, batches, FP32), steps * setting.step_s
    )


def parse_budget(bits: float | str) -> float:
    """Parse a budget of bits per parameter and step, which may be "unlimited"."""
    return math.inf if bits == "unlimited" else float(bits)


def figures(bits: float | str = "unlimited", **fields: Any) -> dict[str, float]:
    """Measure one run for analysis/run.py. `fields` are passed to `Setting`."""
    return measure(Setting(bits=parse_budget(bits), **fields), Rule(), {})
