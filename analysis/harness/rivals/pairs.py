"""Asynchronous pairwise averaging: a node sends its model to a random peer, and keeps training while it waits.

This follows AD-PSGD (Lian et al. 2018, arXiv 1710.06952). The peer moves its model halfway towards the received model
(the offer), and sends this displacement back (the answer). The node subtracts the displacement from its current model,
even if it has trained in the meantime. The exchange therefore preserves the sum of the two models.
"""

import numpy as np

from gossip.errors import SpecError
from harness.rivals.packing import Packing
from harness.rivals.swarm import Node, NodeCoroutine
from harness.rivals.task import Vector

OFFER, ANSWER = range(2)


def pairwise_averaging(node: Node, every_steps: int, packing: Packing, with_momentum: bool = False) -> NodeCoroutine:
    """Train one node with asynchronous pairwise averaging.

    Args:
        node: The simulated node.
        every_steps: The number of local steps between two exchanges.
        packing: The compression of both messages.
        with_momentum: Whether to average the optimizer's momentum too.

    Raises:
        SpecError: If `with_momentum` is set, but the optimizer has no momentum.
    """
    learner = node.learner
    averager = _Averager(node, packing, with_momentum)
    while not learner.is_done:
        yield node.step_s
        learner.step()
        averager.handle_messages()
        if learner.is_exchange_due(every_steps):
            averager.send_offer()
    node.mailbox.on_message = averager.handle_messages  # keep answering the nodes that are still training


class _Averager:
    """Sends one node's offers, and handles its peers' offers and answers."""

    def __init__(self, node: Node, packing: Packing, with_momentum: bool) -> None:
        self._node = node
        self._packing = packing
        self._vectors = [node.learner.x]
        if with_momentum:
            if node.learner.momentum is None:
                raise SpecError("this optimizer keeps no momentum to average; expected a method without -m")
            self._vectors.append(node.learner.momentum)
        self._partner: int | None = None  # the peer whose answer is awaited

    def send_offer(self) -> None:
        """Send the model to a random peer, unless an answer is pending: averaging one state twice would overshoot."""
        node = self._node
        if self._partner is None and node.count > 1:
            self._partner = (node.number + node.rng.randrange(1, node.count)) % node.count
            node.mailbox.send(self._partner, self._packing.pack(np.concatenate(self._vectors)), OFFER)

    def handle_messages(self) -> None:
        """Handle all messages since the last step."""
        inbox = self._node.mailbox.inbox
        while inbox:
            sender, kind, body = inbox.popleft()
            received = self._packing.unpack(body, sum(vector.size for vector in self._vectors))
            if kind == ANSWER:
                self._partner = None
                self._move(-received)
            elif sender != self._partner:
                self._answer(sender, received)
            elif sender < self._node.number:  # both sent an offer; only the lower-numbered node's is answered
                self._partner = None
                self._answer(sender, received)

    def _answer(self, sender: int, received: Vector) -> None:
        body = self._packing.pack((received - np.concatenate(self._vectors)) * np.float32(0.5))
        self._move(self._packing.unpack(body, received.size))
        self._node.mailbox.send(sender, body, ANSWER)

    def _move(self, displacement: Vector) -> None:
        for vector, delta in zip(self._vectors, np.split(displacement, len(self._vectors)), strict=True):
            vector += delta
