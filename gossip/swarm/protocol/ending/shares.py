"""One owner's slices at one node: averaged on their way to the owner, and fetched on their way back.

Each owner is the root of a tree of links. A node averages its own values with its children's, and its parent fetches
that *contribution*. The owner's average is the *result*, which each node fetches from its parent. Among fully connected
members every tree is a star, so this is a reduce-scatter followed by an all-gather (Patarasuk & Yuan 2009).
"""

from collections.abc import Iterable
from dataclasses import replace

from gossip.swarm.protocol.ending.slices import Fetched, SliceRequests
from gossip.swarm.protocol.interface.events import Effect
from gossip.swarm.protocol.interface.mean_events import AverageSlice
from gossip.swarm.protocol.interface.messages import SliceRequest


class Share:
    """The progress of one owner's slices. They are averaged in order, and only a window of them is in memory.

    Attributes:
        parent: The next node towards the owner, this node itself if it is the owner, or None while there is no route.
        children: Those whose contributions are averaged in; None until they are known.
    """

    def __init__(self, job: int, indices: range, template: SliceRequest, window: int, requests: SliceRequests) -> None:
        """`template` has the fields that all requests for the slices `indices` have in common."""
        self.parent: bytes | None = None
        self.is_owner = False
        self.children: dict[bytes, int] | None = None  # each with the number of slices that were requested from it
        self._job = job
        self._indices = indices
        self._template = template
        self._window = window
        self._requests = requests
        self._contributed: dict[int, dict[bytes, None]] = {}  # the children whose slices have arrived, by slice
        self._begun = 0  # slices that the workers were told to average
        self._averaged = 0
        self._results: set[int] = set()
        self._source: bytes | None = None  # the peer from which results are fetched
        self._wanted: list[int] = list(reversed(indices))  # results that are not requested yet, the next one last
        self._requested: list[int] = []

    @property
    def is_complete(self) -> bool:
        return len(self._results) == len(self._indices)

    def has(self, request: SliceRequest) -> bool:
        """Return whether the slice that a peer asks for is ready."""
        if request.is_result:
            return request.index in self._results
        is_leaf = self.children is not None and not self._begun and not self.children
        return request.index in (self._indices if is_leaf else self._indices[: self._averaged])

    def set_children(self, children: Iterable[bytes]) -> None:
        self.children = dict.fromkeys(children, 0)

    def average(self, now: float) -> list[Effect]:
        """Request the children's next contributions, and have the slices averaged that are complete."""
        children = self.children
        if children is None or not (children or self._begun or self.is_owner):
            return []
        effects: list[Effect] = []
        end = min(len(self._indices), self._averaged + self._window)
        for child, requested in children.items():
            children[child] = max(requested, end)
            for index in self._indices[requested:end]:
                effects += self._requests.ask(self._job, child, replace(self._template, index=index), now)
        for index in self._indices[self._begun : end]:
            if not children.keys() <= self._contributed.get(index, {}).keys():
                break
            self._begun += 1
            peers = tuple(sorted(self._contributed.pop(index, ())))
            effects.append(AverageSlice(self._job, index, peers, self.is_owner))
        return effects

    def fetch(self, source: bytes | None, now: float) -> list[Effect]:
        """Request the next results from `source`, unless those from another peer are still on their way."""
        if self._requested and source != self._source:
            source = self._source
        self._source = source
        effects: list[Effect] = []
        while source is not None and self._wanted and len(self._requested) < self._window:
            self._requested.append(index := self._wanted.pop())
            effects += self._requests.ask(self._job, source, replace(self._template, index=index, is_result=True), now)
        return effects

    def on_fetched(self, fetched: Fetched) -> None:
        if not fetched.is_result:
            self._contributed.setdefault(fetched.index, {})[fetched.peer] = None
        elif fetched.index in self._requested:
            self._requested.remove(fetched.index)
            self._results.add(fetched.index)

    def on_averaged(self, index: int) -> None:
        self._averaged += 1
        if self.is_owner:
            self._results.add(index)

    def on_lost(self, peer: bytes) -> None:
        """Go on without a peer. The caller cancels the requests to it."""
        if self.children is not None:
            self.children.pop(peer, None)
        if self._source == peer:
            self._wanted += reversed(self._requested)
            self._requested = []
            self._source = None
