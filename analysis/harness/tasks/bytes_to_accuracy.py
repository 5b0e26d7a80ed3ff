"""Measures the bytes that a training method sends, and the accuracy that its nodes reach: `run.py bytes conditions`.

All methods run in the simulator (`gossip simulate`, harness/rivals), with the same nodes, shards and links. Training is
real, and every byte that a socket would carry is counted. The accuracy is the mean of the nodes' own models, on all
held-out samples.

All methods train on the same number of samples. With gossip, this number is a total for all nodes, so fast nodes take
more steps. With any other method each node takes `steps` steps, and waits for the others.

By default: MNIST, 16,000 training samples, an MLP 784-128-10. Batch 32, momentum 0.9, a learning-rate warm-up over the
first fifth of the run, then cosine decay to 0. A step takes 20 ms on the median node, and four times as long on the
slowest node as on the fastest. A delay of one step is thus typical within a country, and one of 64 steps means a
congested link.

With "gossip", each node decides how often it averages with a peer, and how much of the model. With "gossip-H8-f0.5", a
node averages half of the model every 8 steps. harness/rivals/methods.py explains the other names.
"""

import re
import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import msgspec

import gossip
from gossip.rule import Rule
from harness.rivals import runner
from harness.rivals.task import Task, load_task

STEP_S = 0.02
BATCH = 32
# MNIST's measured standard deviation. With inputs of variance 1, every method's best learning rate is 0.03 to 0.1.
STD = (0.30811,)
MODELS = {  # recipe, preset, standard deviation
    "mnist-mlp": ("mnist", "mlp", STD),
    "mnist-lenet": ("mnist", "lenet", STD),
    "cifar": ("cifar10-jpg", "cifar", (1.0, 1.0, 1.0)),  # with inputs of variance 1 those rates would be too high
}
FIXED_GOSSIP_PATTERN = re.compile(r"gossip-H([1-9]\d*)-f([01](?:\.\d+)?)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """One method under one set of conditions. `delay_steps` is the one-way latency, in steps of the median node."""

    method: str
    split: str
    nodes: int
    steps: int
    delay_steps: float = 1.0
    loss: float = 0.0  # fraction of the exchange messages that are lost
    replaced: float = 0.0  # share of the nodes that are killed and replaced during the run
    speed_spread: float = 4.0  # step time of the slowest node, divided by that of the fastest
    model: str = "mnist-mlp"  # a key of MODELS
    upload: str = ""  # gossip's upload cap, such as "1 mbit/s", or "" for none

    def conditions(self) -> gossip.Conditions:
        delay_s = self.delay_steps * STEP_S
        return gossip.Conditions(
            delay_s=delay_s,
            jitter_s=0.7 * delay_s,
            loss=self.loss,
            speed_spread=self.speed_spread,
            churn_per_min=60 * self.replaced / (self.steps * STEP_S),
        )


def build_experiment(setting: Setting, seed: int, rate: float) -> gossip.Experiment:
    every_steps, blocks = _exchange_settings(setting.method)
    recipe, preset, std = MODELS[setting.model]
    samples = setting.nodes * setting.steps * BATCH
    experiment = gossip.experiment(
        {
            "name": setting.model,
            "seed": seed,
            "data": {"recipe": recipe, "sample": 16_000, "partition": setting.split, "shards": setting.nodes},
            "model": {"preset": preset},
            "train": {"samples": samples, "optimizer": "sgd", "learning_rate": rate},
            "exchange": {"every_steps": every_steps, "blocks": blocks},
            "node": {"upload": setting.upload} if setting.upload else {},
        }
    )
    return msgspec.structs.replace(experiment, recipe=msgspec.structs.replace(experiment.recipe, std=std))


def _exchange_settings(method: str) -> tuple[int | str, float | str]:
    """Parse the steps between exchanges, and the fraction of the model per exchange, from a method's name."""
    match = FIXED_GOSSIP_PATTERN.fullmatch(method)
    return (int(match[1]), float(match[2])) if match else ("auto", "auto")


@cache
def _task(model: str, split: str, nodes: int, seed: int) -> Task:
    setting = Setting(method="none", split=split, nodes=nodes, steps=1, model=model)
    return replace(load_task(build_experiment(setting, seed, rate=0.03)), step_s=STEP_S)  # each run sets its own rate


def figures(seed: int, rate: float, rule: Rule | None = None, **fields: Any) -> dict[str, float]:
    """Measure one run. `rule` replaces gossip's default update rule, and `fields` are passed to `Setting`."""
    setting = Setting(**fields)
    if setting.method.startswith("gossip"):
        accuracies, sent, seconds = _simulate_gossip(setting, seed, rate, rule)
    else:
        accuracies, sent, seconds = _simulate_rival(setting, seed, rate)
    return {"accuracy": 100 * statistics.fmean(accuracies), "MB": sent / 1e6, "seconds": seconds}


def _simulate_rival(setting: Setting, seed: int, rate: float) -> tuple[Sequence[float], float, float]:
    """Return the nodes' accuracies, the mean bytes that a node sent, and the virtual seconds."""
    result = runner.run(
        setting.method,
        _task(setting.model, setting.split, setting.nodes, seed),
        nodes=setting.nodes,
        steps=setting.steps,
        seed=seed,
        conditions=setting.conditions(),
        evaluate_every=setting.steps,
        learning_rate=rate,
        optimizer="sgd",
    )
    return result.accuracy, statistics.fmean(result.bytes_sent), result.seconds


def _simulate_gossip(
    setting: Setting, seed: int, rate: float, rule: Rule | None
) -> tuple[Sequence[float], float, float]:
    """Return the survivors' accuracies, the bytes sent for each of `setting.nodes`, and the virtual seconds."""
    with tempfile.TemporaryDirectory() as folder:
        run = gossip.simulate(
            build_experiment(setting, seed, rate),
            nodes=setting.nodes,
            preset=setting.conditions(),
            seed=seed,
            step_s=STEP_S,
            together=True,
            rule=rule,
            folder=folder,
        )
    accuracies = [node["accuracy"] for node in run.nodes if node["id"] in run.result["survivors"]]
    return accuracies, sum(node["bytes_sent"] for node in run.nodes) / setting.nodes, run.result["seconds"]
