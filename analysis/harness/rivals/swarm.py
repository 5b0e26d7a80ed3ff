"""Runs a training method on simulated nodes, with the clock and the network of the simulator.

A method gives each node a life: a generator that yields how many seconds the node is busy, or None to wait for a
message. What it does between two yields takes no time, which favours every method here. So does the network: it loses
no message and breaks no connection, and no node is killed, cut off or behind a firewall. Most of these methods would
wait for ever otherwise. What is modelled are bandwidth, distances and speeds.
"""

from __future__ import annotations

import hashlib
import math
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from functools import partial

from gossip.errors import InvariantError
from gossip.sim.conditions import Conditions
from gossip.sim.network import Network
from gossip.sim.world import World
from harness.rivals.mailbox import Mailbox, key_of
from harness.rivals.task import Learner, Task

EVALUATION_SAMPLES = 1_000  # held-out samples in an evaluation during the run

Life = Generator[float | None, None, None]


class Node:
    """What a life works with: a learner, a mailbox, and random numbers."""

    def __init__(self, number: int, count: int, seed: int, learner: Learner, step_s: float, mailbox: Mailbox) -> None:
        """number: 0 to count - 1. seed: the same for all nodes. step_s: how long a step takes on this node."""
        self.number, self.count, self.seed = number, count, seed
        self.learner, self.step_s, self.mailbox = learner, step_s, mailbox
        self.rng = random.Random(f"{seed} {number}")  # this node's own


Method = Callable[[Node], Life]


@dataclass(frozen=True, slots=True)
class Score:
    """An evaluation of one node's own model, after so many steps."""

    node: int
    steps: int
    bytes_sent: int  # by this node: framing, handshakes and heartbeats included
    seconds: float  # of virtual time
    accuracy: float  # a fraction


class BaselineSwarm:
    """One swarm. Shards, sample orders, links and speeds are drawn as `gossip simulate` draws them."""

    def __init__(
        self, task: Task, conditions: Conditions, *, nodes: int, steps: int, seed: int, evaluate_every: int = 0
    ) -> None:
        """steps: of each node. evaluate_every: steps from one evaluation of a node to the next; 0 for none."""
        self.scores: list[Score] = []
        self._task, self._evaluate_every = task, evaluate_every
        self._world = World(seed)
        self._network = Network(self._world, replace(conditions.network(), loss=0.0, link_life_s=math.inf))
        rng = random.Random(f"{seed} conditions")
        self.nodes: list[Node] = []
        for number in range(nodes):
            order_seed = int.from_bytes(hashlib.sha256(f"{seed} n{number}".encode()).digest()[:4], "big")
            learner = Learner(task, number % len(task.shards), order_seed, steps)
            self._network.places[key_of(number)] = conditions.place(rng, number)
            rng.random()  # the simulator draws here whether a node can be dialed ...
            step_s = task.step_s * conditions.slowness(rng)
            rng.random()  # ... and here its clock; drawing as often keeps the next node the same
            mailbox = Mailbox(self._world, self._network, number)
            self.nodes.append(Node(number, nodes, seed, learner, step_s, mailbox))
        self._lives: dict[Node, Life] = {}  # those that have not ended
        self._waiting: dict[Node, None] = {}

    def play(self, method: Method) -> float:
        """Run until all lives have ended and all messages have arrived.

        Returns when the last life ended, in virtual seconds. Raises InvariantError where nodes wait for messages that
        no node will send.
        """
        for node in self.nodes:
            self._lives[node] = method(node)
            node.mailbox.on_message = partial(self._on_message, node)
            self._world.after(0.0, partial(self._continue, node))
        if not self._world.run(math.inf, lambda: not self._lives):
            raise InvariantError(f"nodes {[node.number for node in self._lives]} wait for ever")
        ended_at = self._world.now()
        for node in self.nodes:
            self._network.settle(key_of(node.number))
        self._world.run(math.inf)
        return ended_at

    def _on_message(self, node: Node) -> None:
        if node in self._waiting:
            del self._waiting[node]
            self._continue(node)

    def _continue(self, node: Node) -> None:
        """Continue the node's life to its next yield, or to its end."""
        try:
            busy_s = next(self._lives[node])
        except StopIteration:
            del self._lives[node]
            return
        if busy_s is None:
            self._waiting[node] = None
            return
        steps = node.learner.steps
        if self._evaluate_every and steps and steps % self._evaluate_every == 0:
            self._evaluate(node)
        self._world.after(busy_s, partial(self._continue, node))

    def _evaluate(self, node: Node) -> None:
        """Evaluate the node. Called right before its next step, so that exchanges since the last step count."""
        self._network.settle(key_of(node.number))
        accuracy = self._task.accuracy(node.learner.x, EVALUATION_SAMPLES)
        sent = node.mailbox.ledger.total_bytes("sent")
        self.scores.append(Score(node.number, node.learner.steps, sent, self._world.now(), accuracy))
