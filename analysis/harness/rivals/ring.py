"""Ring all-reduce: all nodes average a vector at once, and wait for the slowest.

A first pass around the ring adds up the pieces, a second one hands out the sums (Patarasuk & Yuan 2009). So each node
sends 2 (n - 1) / n of a vector, however many nodes there are.
"""

from __future__ import annotations

import numpy as np

from harness.rivals.packing import Packing
from harness.rivals.rounds import OUTER, Outer
from harness.rivals.swarm import Life, Node
from harness.rivals.task import Vector


def ring_mean(node: Node, vector: Vector) -> Life:
    """Part of a life: replace vector, float32[any length], by the mean of all nodes' vectors, the same bits for all."""
    right, left = (node.number + 1) % node.count, (node.number - 1) % node.count
    pieces = np.array_split(vector, node.count)
    for turn in range(2 * (node.count - 1)):
        node.mailbox.send(right, pieces[(node.number - turn) % node.count].tobytes())
        arrived = np.frombuffer((yield from node.mailbox.receive(left)), np.float32)
        piece = pieces[(node.number - turn - 1) % node.count]
        if turn < node.count - 1:
            piece += arrived
        else:
            piece[:] = arrived
    vector /= node.count


def packed_mean(node: Node, vector: Vector, packing: Packing) -> Life:
    """As `ring_mean`, with as many numbers sent. Each node averages one piece, so a number is rounded only twice."""
    pieces = np.array_split(vector, node.count)
    own, others = pieces[node.number], [peer for peer in range(node.count) if peer != node.number]
    for peer in others:
        node.mailbox.send(peer, packing.pack(pieces[peer]))
    for peer in others:
        own += packing.unpack((yield from node.mailbox.receive(peer)), own.size)
    mean = packing.pack(own / node.count)
    own[:] = packing.unpack(mean, own.size)
    for peer in others:
        node.mailbox.send(peer, mean)
    for peer in others:
        pieces[peer][:] = packing.unpack((yield from node.mailbox.receive(peer)), pieces[peer].size)


def allreduce(node: Node) -> Life:
    """Gradients are averaged in every step: one model, trained with one batch as large as those of all nodes."""
    learner = node.learner
    while not learner.is_done:
        yield node.step_s
        learner.compute_gradient()
        yield from ring_mean(node, learner.gradient)
        learner.apply_gradient()


def local_sgd(
    node: Node, every_steps: int, packing: Packing | None = None, outer: tuple[float, float] = OUTER["local"]
) -> Life:
    """Local SGD or DiLoCo (see rounds.py), in float32 unless there is a packing. Momentum stays each node's own."""
    learner, common = node.learner, Outer(node.learner.x, *outer)
    while not learner.is_done:
        yield node.step_s
        learner.step()
        if learner.is_exchange_due(every_steps):
            update = learner.x - common.x
            yield from packed_mean(node, update, packing) if packing else ring_mean(node, update)
            learner.x[:] = common.step(update)
