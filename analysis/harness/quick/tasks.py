"""Lists the simulations of `run.py quick`. Most are cells of RESULTS.md's tables.

Each function imports its task when it is called, so that the tasks of the built-in trainer run without PyTorch.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from gossip.rule import Rule
from gossip.sim.tuning import Tuning
from gossip.swarm.mixing.config import PolicyConfig

Figures = dict[str, float]
NON_IID = "dirichlet(0.3)"
# No table reports these seeds, so choosing a default on them does not flatter the published figures.
FIVE_SEEDS = (11, 12, 13, 14, 15)
THREE_SEEDS = FIVE_SEEDS[:3]


class Task(NamedTuple):
    """One simulation. `measure(seed, rule)` returns its quality, a member's megabytes and the virtual seconds."""

    measure: Callable[[int, Rule], Figures]
    seeds: tuple[int, ...]


def small_resnet(seed: int, rule: Rule, split: str) -> Figures:
    from harness.tasks import small_resnet

    return small_resnet.figures(seed, split, rule)


def transformer(seed: int, rule: Rule, split: str, bits: float) -> Figures:
    from harness.tasks import four_texts

    return four_texts.simulate_swarm(four_texts.Setting(split, 1200, 3e-3, seed, bits), rule)


def gan(seed: int, rule: Rule) -> Figures:
    from harness.tasks import gan

    return gan.figures(seed, rule)


def recipe(seed: int, rule: Rule, name: str, condition: str = "") -> Figures:
    """Four members follow a recipe for one machine."""
    from harness.tasks.recipes import runner

    figures = runner.figures(rule, recipe=name, method="gossip", members=4, seed=seed, condition=condition)
    seconds = figures.pop("time") * runner.RECIPES[name].steps * runner.RECIPES[name].step_s
    return figures | {"seconds": seconds}


def mnist(seed: int, rule: Rule, split: str) -> Figures:
    from harness.tasks import bytes_to_accuracy

    return bytes_to_accuracy.figures(seed, 0.1, rule, method="gossip", split=split, nodes=8, steps=400)


def faulty_member(seed: int, rule: Rule) -> Figures:
    """One of three PyTorch members has 100 times the learning rate. The accuracy is the lower of the others'."""
    from harness.tasks import faults

    figures = faults.measure(faults.Run(fault="rate", seed=seed), rule)
    return {name: figures[name] for name in ("accuracy", "MB", "seconds")}


def attack(seed: int, rule: Rule) -> Figures:
    """Two of ten members with non-IID data train on wrong labels. The accuracy is the mean of the others'."""
    from harness.tasks import attacks

    scenario = attacks.Scenario(NON_IID, "labels", bad=2, tuning=Tuning(policy=PolicyConfig(rule=rule)))
    metrics = attacks.simulate_attack(scenario, seed)
    return {
        "accuracy": 100 * metrics["accuracy_mean"],
        "MB": metrics.get("mb", math.nan),  # a run that failed has only an accuracy
        "seconds": metrics.get("seconds", math.nan),
    }


# The longest come first, so that all cores are busy until the end.
TASKS = {
    "resnet-iid": Task(partial(small_resnet, split="iid"), THREE_SEEDS),
    "resnet-non-iid": Task(partial(small_resnet, split=NON_IID), THREE_SEEDS),
    "transformer-slow-link": Task(partial(transformer, split="non-iid", bits=0.025), THREE_SEEDS),
    "transformer-fast-link": Task(partial(transformer, split="iid", bits=math.inf), THREE_SEEDS),
    "recipe-lora": Task(partial(recipe, name="lora"), THREE_SEEDS),
    "recipe-medium-link": Task(partial(recipe, name="small-gpt", condition="medium-link"), THREE_SEEDS),
    "recipe-gpt": Task(partial(recipe, name="small-gpt"), THREE_SEEDS),
    "recipe-convnet": Task(partial(recipe, name="convnet"), THREE_SEEDS),
    "recipe-large-batch": Task(partial(recipe, name="large-batch"), THREE_SEEDS),
    "gan": Task(gan, FIVE_SEEDS),
    "attack": Task(attack, FIVE_SEEDS),
    "faulty-member": Task(faulty_member, FIVE_SEEDS),
    "mnist-iid": Task(partial(mnist, split="iid"), FIVE_SEEDS),
    "mnist-non-iid": Task(partial(mnist, split=NON_IID), FIVE_SEEDS),
}
