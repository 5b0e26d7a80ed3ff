"""Runs a baseline training method on simulated nodes, with the clock and the network of the simulator.

A method gives each node a coroutine: a generator that yields how many seconds the node is busy, or None to wait for a
message. Bandwidth, latency and node speeds are modelled.

The simulation favours these methods in two ways. Work between two yields takes no time. And nothing fails: no message
is lost, no link breaks, and no node is killed, cut off or behind a firewall. Most methods would otherwise deadlock.
"""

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
from harness.rivals.mailbox import Mailbox, node_key
from harness.rivals.task import Learner, Task

EVALUATION_SAMPLES = 1_000  # held-out samples in an evaluation during the run

NodeCoroutine = Generator[float | None]


class Node:
    """The state of one simulated node: its learner, its mailbox and its random number generator."""

    def __init__(self, number: int, count: int, seed: int, learner: Learner, step_s: float, mailbox: Mailbox) -> None:
        """Create node `number` of `count`, whose steps take `step_s` seconds. All nodes get the same `seed`."""
        self.number = number
        self.count = count
        self.seed = seed
        self.learner = learner
        self.step_s = step_s
        self.mailbox = mailbox
        self.rng = random.Random(f"{seed} {number}")  # differs from node to node


Method = Callable[[Node], NodeCoroutine]


@dataclass(frozen=True, slots=True)
class Score:
    """An evaluation of one node's model after `steps` training steps."""

    node: int
    steps: int
    bytes_sent: int  # includes framing, handshakes and heartbeats
    seconds: float  # virtual time since the start
    accuracy: float  # from 0 to 1


class BaselineSwarm:
    """Simulates a baseline method's nodes, with the shards, sample orders, links and speeds of `gossip simulate`."""

    def __init__(
        self, task: Task, conditions: Conditions, *, nodes: int, steps: int, seed: int, evaluate_every: int = 0
    ) -> None:
        """Create nodes that each make `steps` steps, and are evaluated every `evaluate_every` steps (0 for never)."""
        self.scores: list[Score] = []
        self._task = task
        self._evaluate_every = evaluate_every
        self._world = World(seed)
        self._network = Network(self._world, replace(conditions.network(), loss=0.0, link_life_s=math.inf))
        rng = random.Random(f"{seed} conditions")
        self.nodes: list[Node] = []
        for number in range(nodes):
            order_seed = int.from_bytes(hashlib.sha256(f"{seed} n{number}".encode()).digest()[:4], "big")
            learner = Learner(task, number % len(task.shards), order_seed, steps)
            self._network.host_profiles[node_key(number)] = conditions.place(rng, number)
            # `gossip simulate` also draws each node's reachability and clock. Two unused draws keep the random sequence
            # identical, so that each node gets the same speed as in that command.
            rng.random()
            step_s = task.step_s * conditions.slowness(rng)
            rng.random()
            mailbox = Mailbox(self._world, self._network, number)
            self.nodes.append(Node(number, nodes, seed, learner, step_s, mailbox))
        self._coroutines: dict[Node, NodeCoroutine] = {}  # a node is removed when it finishes
        self._nodes_awaiting_messages: dict[Node, None] = {}

    def run(self, method: Method) -> float:
        """Run `method` on all nodes, until they have finished and all messages have arrived.

        Returns:
            The virtual time in seconds at which the last node finished.

        Raises:
            InvariantError: If nodes wait for messages that no node will send.
        """
        for node in self.nodes:
            self._coroutines[node] = method(node)
            node.mailbox.on_message = partial(self._on_message, node)
            self._world.after(0.0, partial(self._resume, node))
        if not self._world.run(math.inf, lambda: not self._coroutines):
            raise InvariantError(f"nodes {[node.number for node in self._coroutines]} wait for ever")
        ended_at = self._world.now()
        for node in self.nodes:
            self._network.record_heartbeats(node_key(node.number))
        self._world.run(math.inf)
        return ended_at

    def _on_message(self, node: Node) -> None:
        if node in self._nodes_awaiting_messages:
            del self._nodes_awaiting_messages[node]
            self._resume(node)

    def _resume(self, node: Node) -> None:
        """Run the node's coroutine to its next yield, or to its end."""
        try:
            busy_s = next(self._coroutines[node])
        except StopIteration:
            del self._coroutines[node]
            return
        if busy_s is None:
            self._nodes_awaiting_messages[node] = None
            return
        steps = node.learner.steps
        if self._evaluate_every and steps and steps % self._evaluate_every == 0:
            self._evaluate(node)
        self._world.after(busy_s, partial(self._resume, node))

    def _evaluate(self, node: Node) -> None:
        """Evaluate the node. Called right before its next step, so that exchanges since the last step count."""
        self._network.record_heartbeats(node_key(node.number))
        accuracy = self._task.accuracy(node.learner.x, EVALUATION_SAMPLES)
        sent = node.mailbox.ledger.total_bytes("sent")
        self.scores.append(Score(node.number, node.learner.steps, sent, self._world.now(), accuracy))
