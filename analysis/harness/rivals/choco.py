"""CHOCO-SGD: neighbours on a ring send compressed differences, and keep copies of each other's models.

Koloskova et al. 2020, arXiv 1907.09356. A node keeps a public copy of its own model and of both neighbours' models. It
sends the compressed difference between its model and that model's public copy, and moves towards the neighbours'
copies. Neighbours wait for each other.
"""

from harness.rivals.packing import Packing
from harness.rivals.swarm import Node, NodeCoroutine


def choco(node: Node, every_steps: int, packing: Packing, consensus_rate: float) -> NodeCoroutine:
    """Train one node with CHOCO-SGD.

    Args:
        node: The simulated node.
        every_steps: The number of local steps between two exchanges.
        packing: The compression of the differences.
        consensus_rate: The step size towards the mean of the public copies, from 0 to 1. Coarse compression is stable
            only with a small step size.
    """
    learner = node.learner
    rank = node.number
    size = len(node.learner.x)
    neighbours = sorted({(rank - 1) % node.count, (rank + 1) % node.count} - {rank})
    public_copies = {peer: learner.x.copy() for peer in (rank, *neighbours)}  # all nodes start with the same model
    while not learner.is_done:
        yield node.step_s
        learner.step()
        if learner.is_exchange_due(every_steps):
            message = packing.pack(learner.x - public_copies[rank])
            public_copies[rank] += packing.unpack(message, size)
            for peer in neighbours:
                node.mailbox.send(peer, message)
            for peer in neighbours:
                public_copies[peer] += packing.unpack((yield from node.mailbox.receive(peer)), size)
            learner.x += consensus_rate * (sum(public_copies.values()) / len(public_copies) - public_copies[rank])
