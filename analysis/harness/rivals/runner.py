"""Runs one baseline method in the simulator, and returns each node's accuracy and traffic."""

from dataclasses import dataclass, replace
from typing import Any

import msgspec

from gossip.sim.conditions import PRESETS, Conditions
from harness.rivals.methods import find_method
from harness.rivals.swarm import BaselineSwarm, Score
from harness.rivals.task import Task


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The outcome of one run. `accuracy` and `bytes_sent` have one entry per node."""

    method: str
    accuracy: tuple[float, ...]  # each node's final accuracy on all held-out samples, from 0 to 1
    bytes_sent: tuple[int, ...]  # includes framing, handshakes and heartbeats
    seconds: float  # virtual time until the last node had taken its steps
    scores: tuple[Score, ...]  # evaluations during the run, in order of time


def run(
    method: str,
    task: Task,
    *,
    nodes: int,
    steps: int,
    seed: int = 1,
    conditions: Conditions = PRESETS["lan"],
    evaluate_every: int = 0,
    **train: Any,
) -> Result:
    """Simulate one baseline method, and return its result. The same arguments give the same result.

    Args:
        method: A name from methods.py.
        task: The model and the data.
        nodes: The number of nodes.
        steps: The steps of each node, over which the learning rate warms up and decays to 0.
        seed: The seed of sample orders, links and node speeds.
        conditions: The simulated network and machines.
        evaluate_every: The steps between two evaluations of a node, or 0 for no evaluations.
        **train: Overrides for the task's [train] section, such as `learning_rate=0.1`. The batch size must not change.

    Raises:
        SpecError: If the method is unknown.
    """
    training_method = find_method(method)
    task = replace(task, train=msgspec.structs.replace(task.train, **train))
    swarm = BaselineSwarm(task, conditions, nodes=nodes, steps=steps, seed=seed, evaluate_every=evaluate_every)
    seconds = swarm.run(training_method)
    return Result(
        method=method,
        accuracy=tuple(task.accuracy(node.learner.x) for node in swarm.nodes),
        bytes_sent=tuple(node.mailbox.ledger.total_bytes("sent") for node in swarm.nodes),
        seconds=seconds,
        scores=tuple(swarm.scores),
    )
