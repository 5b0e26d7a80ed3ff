"""Averages the neighbours' current models at one node, during the run, for `swarm.mean()`.

It is the final mean with a single owner: the neighbours are its children, and nobody fetches the result.
"""

import math
from collections.abc import Collection

from gossip.swarm.protocol.ending.plan import Plan
from gossip.swarm.protocol.ending.shares import Share
from gossip.swarm.protocol.ending.slices import Fetched, SliceRequests
from gossip.swarm.protocol.interface import mean_events as ev
from gossip.swarm.protocol.interface.events import Effect
from gossip.swarm.protocol.interface.messages import SliceRequest

# A neighbour that sends nothing for this share of the time limit is left out, since the others' slices wait for its.
SILENT_SHARE = 1 / 3


class CurrentMean:
    """One such mean.

    Attributes:
        models: How many models it averages; 0 until it is complete.
        ignored: How many neighbours were not asked, because they are ignored.
        outliers: The members that were left out because their models are far from the others'.
    """

    def __init__(
        self, job: int, peers: Collection[bytes], blocks: int, requests: SliceRequests, now: float, within_s: float
    ) -> None:
        self.job = job
        self.models = self.ignored = 0
        self.has_peers = bool(peers)
        self.outliers: dict[bytes, None] = {}
        plan = Plan()
        self._template = SliceRequest(0, 0, 0, plan.slices(blocks), plan.bits, plan.bits)
        self._share = Share(job, range(self._template.slices), self._template, 2 * plan.window, requests)
        self._share.is_owner = True
        self._share.set_children(peers)
        self._requests = requests
        self._silent_s = SILENT_SHARE * within_s
        self._ends_at = now + within_s
        self._heard_at = dict.fromkeys(peers, now)
        self._is_hashing = False

    def start(self) -> list[Effect]:
        return [ev.BeginMean(self.job, self._template.slices, self._template.bits, is_final=False)]

    def next_deadline(self) -> float:
        if self._is_hashing or not self._heard_at:
            return math.inf
        return min(self._ends_at, min(self._heard_at.values()) + self._silent_s)

    def on_fetched(self, fetched: Fetched, now: float) -> None:
        if not fetched.is_valid:
            self.on_lost(fetched.peer)
        elif fetched.peer in self._heard_at:
            self._heard_at[fetched.peer] = now
            self._share.on_fetched(fetched)

    def on_averaged(self, event: ev.SliceAveraged) -> None:
        self.outliers |= dict.fromkeys(event.outliers)
        self._share.on_averaged(event.index)

    def on_lost(self, peer: bytes) -> None:
        self._heard_at.pop(peer, None)
        self._requests.cancel(self.job, peer)
        self._share.on_lost(peer)

    def advance(self, now: float) -> list[Effect]:
        for peer, heard_at in list(self._heard_at.items()):
            if now < self._ends_at and not self._requests.awaits(self.job, peer):
                self._heard_at[peer] = now
            elif now >= min(self._ends_at, heard_at + self._silent_s):
                self.on_lost(peer)
        if not self.has_peers:
            return []
        if not self._share.is_complete:
            return self._share.average(now)
        effects: list[Effect] = [] if self._is_hashing else [ev.DigestMean(self.job)]
        self._is_hashing = True
        return effects
