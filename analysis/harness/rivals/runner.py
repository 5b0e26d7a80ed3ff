"""Runs one method in the simulator, and returns what each node reached and sent."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import msgspec

from gossip.sim.conditions import PRESETS, Conditions
from harness.rivals.methods import method_of
from harness.rivals.swarm import BaselineSwarm, Score
from harness.rivals.task import Task


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """Tuples have one entry per node."""

    method: str
    accuracy: tuple[float, ...]  # of its own model at the end, a fraction of all held-out samples
    bytes_sent: tuple[int, ...]  # over the wire: framing, handshakes and heartbeats included
    seconds: float  # of virtual time, until the last node had taken its steps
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
    """The same arguments give the same result. Raises SpecError for an unknown method.

    steps: of each node; the learning rate warms up and falls to 0 over them. evaluate_every: steps from one evaluation
    of a node to the next, 0 for none. train: values that replace those of the task's [train], such as learning_rate=0.1
    or optimizer="nesterov"; not the batch.
    """
    life = method_of(method)
    task = replace(task, train=msgspec.structs.replace(task.train, **train))
    swarm = BaselineSwarm(task, conditions, nodes=nodes, steps=steps, seed=seed, evaluate_every=evaluate_every)
    seconds = swarm.play(life)
    return Result(
        method=method,
        accuracy=tuple(task.accuracy(node.learner.x) for node in swarm.nodes),
        bytes_sent=tuple(node.mailbox.ledger.total_bytes("sent") for node in swarm.nodes),
        seconds=seconds,
        scores=tuple(swarm.scores),
    )
