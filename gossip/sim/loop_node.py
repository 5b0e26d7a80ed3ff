"""Connects a user's training loop to its simulated node. This is the simulator's counterpart of loop/node.py."""

from collections.abc import Callable
from typing import Any

from gossip.sim.swarm import SimNode, SimSwarm
from gossip.swarm.engine import Engine
from gossip.swarm.protocol.ending.ending import Outcome
from gossip.swarm.protocol.node import Node


class SimLoopNode:
    """Implements `NodeHandle` of loop/sync/means.py."""

    def __init__(self, swarm: SimSwarm, name: str) -> None:
        """Store the node's name. The node is looked up later, because it does not exist yet when this is called."""
        self._swarm = swarm
        self._name = name
        self._cached_node: SimNode | None = None

    @property
    def _node(self) -> SimNode:
        self._cached_node = self._cached_node or self._swarm.nodes[self._name]
        return self._cached_node

    @property
    def core(self) -> Node:
        return self._node.node

    @property
    def has_left(self) -> bool:
        return not self._node.alive

    @property
    def outcome(self) -> Outcome | None:
        return self.core.ending.outcome

    def notify(self, line: str) -> None:
        """Discard a message to the user, since a simulated node has no user."""

    def call(self, function: Callable[[Engine], Any]) -> None:
        """Run `function` on the node, or once it wakes if it is suspended."""
        self._swarm.dispatch(self._node, function, self._node.engine)
