"""Ring all-reduce: all nodes average a vector together, so each round waits for the slowest node.

A first pass around the ring adds up the vectors segment by segment, and a second pass distributes the sums (Patarasuk &
Yuan 2009). So each node sends 2 (n - 1) / n of a vector, however many nodes there are.
"""

import numpy as np

from harness.rivals.packing import Packing
from harness.rivals.rounds import OUTER_SETTINGS, OuterOptimizer
from harness.rivals.swarm import Node, NodeCoroutine
from harness.rivals.task import Vector


def ring_mean(node: Node, vector: Vector) -> NodeCoroutine:
    """Replace `vector` in place by the mean of all nodes' vectors. Call this with `yield from`.

    The vector is float32 of any length. All nodes get a bitwise identical result.
    """
    right = (node.number + 1) % node.count
    left = (node.number - 1) % node.count
    segments = np.array_split(vector, node.count)
    for turn in range(2 * (node.count - 1)):
        node.mailbox.send(right, segments[(node.number - turn) % node.count].tobytes())
        received = np.frombuffer((yield from node.mailbox.receive(left)), np.float32)
        segment = segments[(node.number - turn - 1) % node.count]
        if turn < node.count - 1:
            segment += received
        else:
            segment[:] = received
    vector /= node.count


def packed_mean(node: Node, vector: Vector, packing: Packing) -> NodeCoroutine:
    """Average `vector` in place like `ring_mean`, with the same number of values sent, but compressed.

    Each node averages one segment for all others, so a value is quantised only twice.
    """
    segments = np.array_split(vector, node.count)
    own_segment = segments[node.number]
    peers = [peer for peer in range(node.count) if peer != node.number]
    for peer in peers:
        node.mailbox.send(peer, packing.pack(segments[peer]))
    for peer in peers:
        own_segment += packing.unpack((yield from node.mailbox.receive(peer)), own_segment.size)
    mean = packing.pack(own_segment / node.count)
    own_segment[:] = packing.unpack(mean, own_segment.size)
    for peer in peers:
        node.mailbox.send(peer, mean)
    for peer in peers:
        segments[peer][:] = packing.unpack((yield from node.mailbox.receive(peer)), segments[peer].size)


def allreduce(node: Node) -> NodeCoroutine:
    """Train one node with synchronous data parallelism: gradients are averaged over all nodes in every step."""
    learner = node.learner
    while not learner.is_done:
        yield node.step_s
        learner.compute_gradient()
        yield from ring_mean(node, learner.gradient)
        learner.apply_gradient()


def local_sgd(
    node: Node, every_steps: int, packing: Packing | None = None, outer: tuple[float, float] = OUTER_SETTINGS["local"]
) -> NodeCoroutine:
    """Train one node with local SGD or DiLoCo (see rounds.py). The inner optimizer's momentum is not averaged.

    Args:
        node: The simulated node.
        every_steps: The number of local steps in a round.
        packing: The compression of the updates, or None for float32.
        outer: The learning rate and the momentum of the outer optimizer.
    """
    learner = node.learner
    outer_optimizer = OuterOptimizer(node.learner.x, *outer)
    while not learner.is_done:
        yield node.step_s
        learner.step()
        if learner.is_exchange_due(every_steps):
            update = learner.x - outer_optimizer.x
            yield from packed_mean(node, update, packing) if packing else ring_mean(node, update)
            learner.x[:] = outer_optimizer.step(update)
