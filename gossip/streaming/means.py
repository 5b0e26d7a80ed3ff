"""Means of members' models, from downloaded differences. At the end of a run all members compute the same one.

Pairwise averaging would take several passes over the model, and leave members apart by their rounding errors. Here each
member also rounds its own difference as the others get it. It then names whose models its mean has, by a digest in its
status, and stays until all others have done so. Every wait lasts as long as bytes keep moving.
"""

from __future__ import annotations

import hashlib
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial

from gossip.codec.body import malformed
from gossip.codec.difference import is_difference
from gossip.loop.downloads import Progress
from gossip.loop.steps import LoopSteps
from gossip.loop.trainer import ASKED_MAX, Peers
from gossip.protocol.interface.messages import START_DIGEST_BYTES, Phase, Purpose, Status
from gossip.streaming.files import Bodies
from gossip.streaming.handover import Handover

STALLED_S, STALLED_STEPS = 120.0, 10  # without progress: another member may be in a long step, or evaluate its model
POLL_S = 0.1


@contextmanager
def holding_mean(handover: Handover, peers: Peers, within_s: float) -> Iterator[int]:
    """See `LoopMember.mean`."""
    deadline, requests = time.perf_counter() + within_s, handover.requests(Purpose.MEAN)
    if not (members := list(peers.statuses())[:ASKED_MAX]):
        yield 1
        return
    with closing(Bodies(handover.folder)) as bodies:
        peers.download(members, requests, partial(handover.keep, bodies), lambda: time.perf_counter() < deadline)
        with handover.set_aside():
            handover.write_mean(bodies, members, with_own=True)
            yield 1 + sum(len(each) == len(requests) for each in bodies.places.values())


class FinalMean:
    """For the user's thread, after its last step."""

    def __init__(self, handover: Handover, peers: Peers, sync: LoopSteps) -> None:
        self._handover, self._peers, self._sync = handover, peers, sync
        self._progress = Progress(peers.notify, STALLED_S + STALLED_STEPS * sync.step_s)
        self._requests = handover.requests(Purpose.FINAL)

    def run(self) -> None:
        """Ends the node, and gives the model the mean. Warns if the members' models may differ."""
        self._sync.sync_now()
        handover, peers = self._handover, self._peers
        handover.is_final = True
        self._wait("to stop training", lambda status: status.phase == Phase.SETTLING)
        others = peers.statuses()
        made = {key: status.step for key, status in others.items()} | {peers.key: self._sync.steps}
        sources = sorted((key for key in made if made[key]), key=lambda key: (-made[key], key))[:ASKED_MAX]
        with closing(Bodies(handover.folder)) as bodies:
            if others:
                self._gather(bodies, sources)
            whole = sorted(key for key in sources if len(bodies.places.get(key, ())) == len(self._requests))
            digest = hashlib.sha256(b"".join(whole)).digest()[:START_DIGEST_BYTES]
            peers.set_status(final_mean=digest)
            self._wait("to get the mean", lambda status: bool(status.final_mean))
            last = peers.statuses(or_gone=True)
            peers.end_run()  # first: nobody may be sent the mean as our own model
            others |= {key: status for key, status in last.items() if status.final_mean}  # they have not waited for us
            differing = sum(not whole or key not in last or last[key].final_mean != digest for key in others)
            if has_mean := bool(whole) and not (differing and whole == [peers.key]):
                handover.write_mean(bodies, whole)
            else:
                self._sync.sync_now()  # members of version 0.4.0 end with exchanges
        if not differing and others and len(whole) < len(sources):
            peers.notify(f"the final mean has only {len(whole)} of {len(sources)} members' models")
        if differing:
            held = f"the mean of {len(whole)} of {len(sources)} models" if has_mean else "its own model"
            warnings.warn(
                f"the final averaging is incomplete: this member has {held}, and {differing} of the other "
                f"{len(others)} may have a different one. Members have left, could not be reached, stayed in their "
                "`with` block, or need a newer gossip. To have one model, copy one member's to the others",
                stacklevel=5,
            )

    def _gather(self, bodies: Bodies, sources: list[bytes]) -> None:
        own, others = self._peers.key, [key for key in sources if key != self._peers.key]

        def take(member: bytes, index: int, body: bytes) -> None:
            if not is_difference(body):
                raise malformed("a fragment in 8 bits, which would round away what was learnt")
            self._handover.keep(bodies, member, index, body)

        def goes_on() -> bool:
            share = sum(map(len, bodies.places.values())) / len(others) / len(self._requests)
            notice = f"{share:.0%} of the others' updates are here" if share else "waiting for the others' loops to end"
            return self._progress.goes_on(share, f"final averaging: {notice}")

        self._peers.download(others, self._requests, take, goes_on)
        for request in self._requests if own in sources else ():
            if (encoded := self._handover.encode(request)) is not None:
                bodies.put(own, request.index, encoded.body)

    def _wait(self, what: str, is_done: Callable[[Status], bool]) -> None:
        while late := [status for status in self._peers.statuses().values() if not is_done(status)]:
            state = what, len(late), self._handover.served, late[0].bytes_received >> 21
            if not self._progress.goes_on(state, f"final averaging: waiting for {len(late)} of the members {what}"):
                return
            time.sleep(POLL_S)
