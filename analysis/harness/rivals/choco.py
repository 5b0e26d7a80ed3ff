"""CHOCO-SGD: neighbours on a ring send compressed differences, and keep copies of each other's models.

Koloskova et al. 2020, arXiv 1907.09356. A node keeps a public copy of its own model and of both neighbours' models. It
sends the compressed difference between its model and its own copy, and moves towards the neighbours' copies. Neighbours
wait for each other.
"""

from __future__ import annotations

from harness.rivals.packing import Packing
from harness.rivals.swarm import Life, Node


def choco(node: Node, every_steps: int, packing: Packing, pull: float) -> Life:
    """Train one node with CHOCO-SGD.

    Args:
        node: The simulated node.
        every_steps: The number of local steps between two exchanges.
        packing: The compression of the differences.
        consensus_rate: The step size towards the mean of the public copies, from 0 to 1. Coarse compression is stable
            only with a small step size.
    """
    learner = node.learner
    own = node.number
    n = len(node.learner.x)
    neighbours = sorted({(own - 1) % node.count, (own + 1) % node.count} - {own})
    public = {peer: learner.x.copy() for peer in (own, *neighbours)}  # all nodes begin with the same model
    while not learner.is_done:
        yield node.step_s
        learner.step()
        if learner.is_exchange_due(every_steps):
            told = packing.pack(learner.x - public[own])
            public[own] += packing.unpack(told, n)
            for peer in neighbours:
                node.mailbox.send(peer, told)
            for peer in neighbours:
                public[peer] += packing.unpack((yield from node.mailbox.receive(peer)), n)
            learner.x += pull * (sum(public.values()) / len(public) - public[own])
