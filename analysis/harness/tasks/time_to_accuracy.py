"""Finds the shortest simulated run that ends at a given accuracy, by trying runs of several lengths.

Every run is complete: its learning rate has decayed to 0, and the nodes have finished averaging. Its accuracy is
measured with the average of the nodes' models on all held-out samples, averaged over the seeds. speedup.py is the
command line.
"""

import json
import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

import gossip
from gossip.errors import DataError, GossipError, SpecError
from gossip.sim.conditions import PRESETS, Conditions
from gossip.sim.costs import modelled_step_s
from harness import ANALYSIS
from harness.rivals import runner
from harness.rivals.methods import find_method
from harness.rivals.task import load_task
from harness.simulation import mean_bytes_sent, simulate

GOSSIP = "gossip"  # with the experiment's own settings
UNSCALED = "gossip-unscaled"  # with `train.scaling = "none"`, at one node's learning rate
IDEAL_ALLREDUCE = "allreduce-free"  # all-reduce whose messages take no time, on machines of equal speed
LENGTH_STEP = 1.5  # ratio between the lengths of two consecutive runs of a search
LENGTH_MIN = 1 / 16  # the shortest run, as a fraction of the single node's samples
RATE_STEP = 2**0.5  # ratio between two learning rates that are tried
RATE_STEPS_MAX = 12  # tuning multiplies or divides the experiment's rate by RATE_STEP at most this often


class RunResult(NamedTuple):
    """The result of one run, or the mean of several. `accuracy` is 0 for a diverged run; `bytes_sent` is per node."""

    seconds: float
    accuracy: float
    samples: float = 0.0
    bytes_sent: float = 0.0


@dataclass(frozen=True, slots=True)
class Swarm:
    """The configuration of a swarm.

    Attributes:
        method: GOSSIP, UNSCALED, IDEAL_ALLREDUCE, or a name from harness/rivals/methods.py.
        nodes: The number of nodes.
        data: The fraction of the data set that the nodes hold together.
    """

    method: str
    nodes: int
    data: float = 1.0


def check_method(name: str) -> None:
    """Raise SpecError unless `name` is a known training method."""
    if name not in (GOSSIP, UNSCALED, IDEAL_ALLREDUCE):
        find_method(name)


class RunSearch:
    """Simulates and caches runs of one experiment, with any method, number of nodes and fraction of its data."""

    def __init__(
        self,
        spec: Path | Mapping[str, Any],
        conditions: Conditions,
        *,
        step_s: float | None = None,
        samples: int | None = None,
        seeds: Sequence[int] = (1,),
        cache_file: Path | None = None,
    ) -> None:
        """Prepare the search.

        Args:
            spec: An experiment file, or its values.
            conditions: The simulated network and machines.
            step_s: The duration of a step. By default it is estimated from the model.
            samples: The number of samples that a single node trains on. By default it is the experiment's.
            seeds: The seeds to average over.
            cache_file: A file that stores finished runs, so that they are not repeated.

        Raises:
            SpecError: If the experiment is invalid.
        """
        experiment = gossip.experiment(spec)
        self._spec = spec
        self._conditions = conditions
        self._seeds = seeds
        self._cache_file = cache_file
        self._train = experiment.train
        self._samples = samples or experiment.train.samples
        parameters = sum(layer.parameters for layer in experiment.layers)
        self._step_s = step_s or modelled_step_s(experiment, parameters)
        lines = cache_file.read_text(encoding="utf-8").splitlines() if cache_file and cache_file.exists() else []
        self._cache = {key: RunResult(*result) for key, result in map(json.loads, lines)}
        self._rates: dict[Swarm, float] = {}

    def single_node_result(self, data: float) -> RunResult:
        """Return the result of one node at its best learning rate.

        The node holds the fraction `data` of the data set, and trains on the same fraction of the run's samples.
        """
        return self._mean_result(Swarm(GOSSIP, 1, data), data)

    def shortest_run(self, accuracy: float, swarm: Swarm) -> RunResult | None:
        """Return the shortest run that ends at `accuracy`, interpolated between simulated runs.

        Returns None if each node of the swarm would need more steps than a single node.
        """
        length = self._first_length(swarm)
        results = {length: self._mean_result(swarm, length)}
        is_too_long = results[length].accuracy >= accuracy
        while (results[length].accuracy >= accuracy) == is_too_long:
            length *= 1 / LENGTH_STEP if is_too_long else LENGTH_STEP
            if not LENGTH_MIN <= length / swarm.data <= LENGTH_STEP * swarm.nodes:
                break
            results[length] = self._mean_result(swarm, length)
        return interpolate_run(accuracy, [results[length] for length in sorted(results)])

    def learning_rate_for(self, swarm: Swarm) -> float:
        """Return the learning rate for a swarm.

        UNSCALED, and swarms that scale the rate themselves, use the single node's learning rate. For all other swarms,
        the rate is tuned on the first seed.
        """
        if swarm not in self._rates:
            single_node = Swarm(GOSSIP, 1, swarm.data)
            is_scaled = swarm.method == GOSSIP and self._train.scaling == "members"
            uses_single_node_rate = swarm != single_node and (is_scaled or swarm.method == UNSCALED)
            self._rates[swarm] = (
                self.learning_rate_for(single_node) if uses_single_node_rate else self._best_rate(swarm)
            )
        return self._rates[swarm]

    def _best_rate(self, swarm: Swarm) -> float:
        """Find a learning rate that beats the next higher and the next lower one, by hill climbing from a guess."""

        def accuracy(exponent: int) -> float:
            rate = self._train.learning_rate * RATE_STEP**exponent
            return self.run_once(swarm, self._first_length(swarm), rate, self._seeds[0]).accuracy

        best = round(math.log(swarm.nodes, RATE_STEP) / 2)
        while True:
            candidate = max(best, best - 1, best + 1, key=accuracy)
            if candidate == best or abs(candidate) > RATE_STEPS_MAX:
                break
            best = candidate
        return float(self._train.learning_rate * RATE_STEP**best)

    @staticmethod
    def _first_length(swarm: Swarm) -> float:
        """Return the first run length to try, as a multiple of the samples of a single node with all data."""
        return float(swarm.data * LENGTH_STEP ** int(math.log2(swarm.nodes) / 1.5))

    def _mean_result(self, swarm: Swarm, length: float) -> RunResult:
        results = [self.run_once(swarm, length, self.learning_rate_for(swarm), seed) for seed in self._seeds]
        return RunResult(*map(statistics.fmean, zip(*results, strict=True)))

    def run_once(self, swarm: Swarm, length: float, rate: float, seed: int) -> RunResult:
        """Simulate one run unless it is cached. `length` is a multiple of the single node's samples."""
        changes = {
            "seed": seed,
            "data.shards": swarm.nodes,
            "data.partition": "iid",
            "data.sample": f"{100 * swarm.data:g}%",
            "train.samples": max(1, round(self._samples * length)),
            "train.learning_rate": float(f"{rate:.4g}"),
            "train.scaling": "none" if swarm.method == UNSCALED else self._train.scaling,
        }
        experiment = gossip.experiment(self._spec, changes)
        # In these cases every node has the median speed instead of a random one, and messages take no time.
        is_ideal = swarm.nodes == 1 or swarm.method == IDEAL_ALLREDUCE
        conditions = Conditions(delay_s=0.0, jitter_s=0.0) if is_ideal else self._conditions
        key = json.dumps([swarm.method, swarm.nodes, experiment.hash.hex(), self._step_s, asdict(conditions)])
        if key not in self._cache:
            try:
                result = self._cache[key] = self._simulate(swarm, experiment, conditions)
            except SpecError, DataError:
                raise
            except GossipError:  # no node finished: at this rate they all diverge
                result = self._cache[key] = RunResult(experiment.train.samples * self._step_s, 0.0)
            description = f"{swarm.method}, {swarm.nodes} nodes, {experiment.train.samples:,} samples, rate {rate:.3g}"
            print(f"{description}, seed {seed}: {result.accuracy:.2%} after {result.seconds:.1f} s", file=sys.stderr)
            if self._cache_file:
                with self._cache_file.open("a", encoding="utf-8") as file:
                    print(json.dumps([key, result]), file=file)
        return self._cache[key]

    def _simulate(self, swarm: Swarm, experiment: gossip.Experiment, conditions: Conditions) -> RunResult:
        nodes = swarm.nodes
        seed = experiment.seed
        batch = experiment.train.initial_batch
        if swarm.method in (GOSSIP, UNSCALED):
            plan = {"nodes": nodes, "seed": seed, "conditions": conditions, "step_s": self._step_s}
            result = simulate(experiment, together=True, evaluates_nodes=False, **plan)
            return RunResult(
                result["seconds"], result["accuracy_of_mean_model"] or 0.0, result["samples"], mean_bytes_sent(result)
            )
        steps = max(1, round(experiment.train.samples / nodes / batch))
        task = replace(load_task(experiment), step_s=self._step_s)
        if swarm.method == IDEAL_ALLREDUCE:  # equivalent to one node whose batch is `nodes` times as large
            train = msgspec.structs.replace(task.train, batch=nodes * batch)
            task = replace(task, train=train, shards=(np.concatenate(task.shards),))
            rival_result = runner.run("none", task, nodes=1, steps=steps, seed=seed, conditions=conditions)
            return RunResult(rival_result.seconds, rival_result.accuracy[0], steps * nodes * batch)
        rival_result = runner.run(swarm.method, task, nodes=nodes, steps=steps, seed=seed, conditions=conditions)
        sent = statistics.fmean(rival_result.bytes_sent)
        return RunResult(rival_result.seconds, statistics.fmean(rival_result.accuracy), steps * nodes * batch, sent)


def figures(seed: int, method: str, nodes: int, preset: str, samples: int, rate: float) -> dict[str, float]:
    """Measure one run for analysis/run.py: LeNet on CIFAR-10, with steps of 20 ms."""
    spec = ANALYSIS / "experiments" / "lenet-cifar10.toml"
    result = RunSearch(spec, PRESETS[preset], step_s=0.02, samples=samples).run_once(
        Swarm(method, nodes), 1.0, rate, seed
    )
    return {"accuracy": 100 * result.accuracy, "seconds": result.seconds, "MB": result.bytes_sent / 1e6}


def interpolate_run(accuracy: float, results: Sequence[RunResult]) -> RunResult | None:
    """Estimate the run that would end at `accuracy`, assuming that accuracy is linear in the log of each cost.

    Args:
        accuracy: The target.
        results: Measured runs, the shortest first.

    Returns:
        The interpolated run, the shortest run if that already reaches the target, or None if no run reaches it.
    """
    low = None
    for high in results:
        if high.accuracy >= accuracy:
            if low is None:
                return high
            share = (accuracy - low.accuracy) / (high.accuracy - low.accuracy)
            return RunResult(*(a ** (1 - share) * b**share for a, b in zip(low, high, strict=True)))._replace(
                accuracy=accuracy
            )
        if high.accuracy > (low.accuracy if low else 0.0):
            low = high
    return None
