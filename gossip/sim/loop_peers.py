"""Connects a user's training loop to its simulated node, so that it can download peers' models at the end of a run.

This is the simulator's counterpart of loop/node.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from gossip.live.fetcher import Reply
from gossip.loop.downloads import Download, FragmentCallback
from gossip.loop.means import POLL_S, Waits, peer_statuses
from gossip.loop.member_links import MemberLinks
from gossip.protocol.interface.messages import FragmentRequest, Status
from gossip.protocol.interface.wire_events import LinkRefused, LinkUp, WireEvent
from gossip.sim.swarm import SPEC_HASH, SimNode, SimSwarm

# The polling interval of a download. It is short, because a real download reacts to each reply immediately.
DOWNLOAD_POLL_S = 0.005


class SimPeers:
    """Implements the `Peers` interface of loop/means.py and the `Routes` interface of loop/downloads.py."""

    def __init__(self, swarm: SimSwarm, name: str) -> None:
        """Store the node's name. The node is looked up later, because it does not exist yet when this is called."""
        self.key = swarm.key_of(name)
        self._swarm = swarm
        self._name = name
        self._cached_node: SimNode | None = None
        self._links: MemberLinks | None = None
        self._inbox: list[Reply | WireEvent] = []
        self._dialed_peers: list[bytes] = []

    @property
    def _node(self) -> SimNode:
        self._cached_node = self._cached_node or self._swarm.nodes[self._name]
        return self._cached_node

    @property
    def is_alive(self) -> bool:
        return self._node.alive

    @property
    def is_over(self) -> bool:
        """Whether training is over, and the final averaging has begun."""
        return self._node.node.lifecycle.final_averaging.has_begun

    @property
    def ends_by_download(self) -> bool:
        """Whether the final averaging works by downloading the peers' models instead of by pairwise exchanges."""
        return self._node.node.lifecycle.final_averaging.averages_by_download

    def progress_given_own_steps(self, steps: int) -> float:
        """Return the run's progress, from 0 to 1, given this node's exact step count."""
        return self._node.node.progress.fraction_given_own_samples(steps)

    def notify(self, line: str) -> None:
        """Discard a message to the user, since a simulated node has no user."""

    def statuses(self, *, include_departed: bool = False) -> dict[bytes, Status]:
        return peer_statuses(self._node.node, include_departed) if self.is_alive else {}

    def own_status(self) -> Status:
        return self._node.node.membership.status

    def set_status(self, **fields: Any) -> None:
        self._node.node.membership.set_status(**fields)

    def suspects(self) -> list[bytes]:
        """See `IgnoredMembers.suspects`."""
        return self._node.node.lifecycle.ignored.suspects()

    def end_run(self) -> Waits[bool]:
        """Let the node finish, and yield polling delays in seconds until it has left the swarm."""
        self._node.node.lifecycle.final_averaging.release()
        while self.is_alive:
            yield POLL_S
        return True

    def download(
        self,
        members: Sequence[bytes],
        requests: Sequence[FragmentRequest],
        on_fragment: FragmentCallback,
        should_continue: Callable[[], bool],
    ) -> Waits[None]:
        """Download the requested model fragments from `members`, and yield polling delays in seconds meanwhile."""
        node = self._node
        self._links = MemberLinks(node.transport, SPEC_HASH)
        node.intercept = self._intercept
        endpoints = [(member.address, member.key) for member in node.node.membership.alive() if member.key in members]
        for _ in Download(self, requests, on_fragment, self._swarm.world.now).run(
            endpoints, lambda: node.alive and should_continue()
        ):
            yield DOWNLOAD_POLL_S

    # -- Routes --------------------------------------------------------------------------------------

    def request(self, peer: bytes, request: FragmentRequest) -> None:
        assert self._links is not None
        self._links.request(peer, request, self._inbox.append)
        self._links.send_requests()

    def dial(self, peer: bytes, addresses: str) -> None:
        """Connect to `peer` with the node's own key. Outside the simulator, a download uses a separate key."""
        self._dialed_peers.append(peer)
        self._node.transport.dial(peer, addresses)

    def poll(self) -> Iterator[Reply | WireEvent]:
        while self._inbox:
            yield self._inbox.pop(0)

    def _intercept(self, event: WireEvent) -> bool:
        """Handle a transport event for the download. Return True if the engine should not see the event."""
        if isinstance(event, LinkUp | LinkRefused) and event.peer in self._dialed_peers:
            self._dialed_peers.remove(event.peer)
            self._inbox.append(event)
            return isinstance(event, LinkRefused)
        return self._links is not None and self._links.consume_event(event)
