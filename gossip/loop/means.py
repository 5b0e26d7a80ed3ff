"""Averages members' models by downloading them, for `swarm.mean()` and at the end of a run.

Pairwise averaging would take several passes over a large model, and rounding errors would leave members with different
results. For the final mean, each member instead downloads its peers' quantized models, and quantizes its own model in
the same way, so that all members average identical values. It then publishes a hash of the list of members that it has
averaged. It keeps serving downloads until all peers have published their hashes too. A wait times out only when no more
bytes arrive.

Slow operations are generators that yield the seconds to wait, so the simulator can run them in virtual time.
"""

from __future__ import annotations

import hashlib
import time
import warnings
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any, NamedTuple, Protocol, TypeVar

from gossip.codec.body import malformed
from gossip.codec.difference import is_difference
from gossip.loop.downloads import FragmentCallback, Progress
from gossip.loop.steps import LoopSteps
from gossip.protocol.exchanging.ignored_members import is_outvoted
from gossip.protocol.interface.messages import START_DIGEST_BYTES, FragmentRequest, Phase, Purpose, Status
from gossip.protocol.members.member import is_alive_with_model
from gossip.protocol.node import Node
from gossip.transfer.files import FragmentBuffer
from gossip.transfer.transfer import ModelTransfer

MEAN_MODELS_MAX = 8  # the maximum number of models to download; more would hardly change the mean
# A wait without progress times out after STALLED_S seconds plus the duration of STALLED_STEPS training steps. The
# timeout is long because a peer may be in a slow step, or evaluating its model.
STALLED_S = 120.0
STALLED_STEPS = 10
POLL_S = 0.1

Result = TypeVar("Result")
Waits = Generator[float, None, Result]  # a slow operation that yields durations to wait, in seconds


class MeanCounts(NamedTuple):
    """The number of models that were averaged, and the number that were left out as outliers."""

    models: int
    left_out: int = 0


class Peers(Protocol):
    """The node's operations that averaging needs. They are documented in `node.BackgroundNode`."""

    key: bytes

    @property
    def ends_by_download(self) -> bool: ...
    @property
    def notify(self) -> Callable[[str], object]: ...
    def statuses(self, *, include_departed: bool = False) -> dict[bytes, Status]: ...
    def own_status(self) -> Status: ...
    def set_status(self, **fields: Any) -> None: ...
    def end_run(self) -> Waits[bool]: ...
    def download(
        self,
        members: Sequence[bytes],
        requests: Sequence[FragmentRequest],
        on_fragment: FragmentCallback,
        should_continue: Callable[[], bool],
    ) -> Waits[None]: ...


def peer_statuses(node: Node, include_departed: bool) -> dict[bytes, Status]:
    """Return the status of each peer that has a model, by key, neighbours first.

    Args:
        node: The local node.
        include_departed: Include all known peers, even those that have left.
    """
    members = sorted(node.membership.members.values(), key=lambda member: member.key not in node.links.up)
    return {member.key: member.status for member in members if include_departed or is_alive_with_model(member)}


def ignored_members(statuses: dict[bytes, Status]) -> set[bytes]:
    """Return the keys of the members to leave out of a mean, or an empty set if that would be all members."""
    ignored = {
        key
        for key, status in statuses.items()
        if status.is_ignored or is_outvoted(key, [statuses[other] for other in statuses if other != key])
    }
    return ignored if len(ignored) < len(statuses) else set()


def wait_for(waits: Waits[Any]) -> None:
    """Run a generator of waits to its end, sleeping for each duration that it yields."""
    with closing(waits):
        for seconds in waits:
            time.sleep(seconds)


@contextmanager
def holding_mean(transfer: ModelTransfer, sync: LoopSteps, peers: Peers, within_s: float) -> Iterator[MeanCounts]:
    """Temporarily load the members' mean into the model, on the user's thread. See `LoopMember.mean`."""
    deadline = sync.clock() + within_s
    requests = transfer.requests(Purpose.MEAN)
    others = peers.statuses()
    own_status = peers.own_status()
    ignored = ignored_members(others | {peers.key: own_status}) | set(filter(own_status.is_ignoring, others))
    if not (members := [key for key in others if key not in ignored][:MEAN_MODELS_MAX]):
        yield MeanCounts(1, len(others))
        return

    def on_fragment(member: bytes, index: int, body: bytes) -> None:
        transfer.decode(index, body)
        fragment_buffer.put(member, index, body)

    # Back up the local model first. Peers that download it while the tensors hold the mean are served from the backup.
    with closing(transfer.new_fragment_buffer()) as fragment_buffer, sync.whole.set_aside() as read_local:
        wait_for(peers.download(members, requests, on_fragment, lambda: sync.clock() < deadline))
        complete_members = [key for key in members if fragment_buffer.count(key) == len(requests)]
        ignored.update(transfer.outliers_among(fragment_buffer, complete_members, {peers.key: read_local}))
        complete_members = [key for key in complete_members if key not in ignored]
        if not complete_members:  # the local model must supply the fragments that have not arrived
            ignored.discard(peers.key)
        includes_local = peers.key not in ignored
        members = [key for key in members if key not in ignored]
        sync.whole.write(transfer.mean_fragments(fragment_buffer, members, read_local if includes_local else None))
        yield MeanCounts(len(complete_members) + int(includes_local), len(ignored))


class FinalMean:
    """Computes the final model on the user's thread, after the last step. No exchange changes the model meanwhile."""

    def __init__(self, transfer: ModelTransfer, sync: LoopSteps, peers: Peers) -> None:
        self._transfer = transfer
        self._peers = peers
        self._sync = sync
        self._progress = Progress(peers.notify, STALLED_S + STALLED_STEPS * sync.step_s, sync.clock)
        self._requests = transfer.requests(Purpose.FINAL)

    def run(self) -> Waits[None]:
        """Stop the node, and load the mean into the model. Warns if the members' final models may differ."""
        transfer = self._transfer
        peers = self._peers
        sync = self._sync
        sync.sync_now()
        with closing(transfer.new_fragment_buffer()) as fragment_buffer:
            with sync.whole.serving_fixed_values():
                transfer.on_final_model()
                yield from self._wait_for_peers("to stop training", lambda status: status.phase == Phase.SETTLING)
                others = peers.statuses()
                # Use our published step count, not the exact one, so that all members choose the same sources.
                statuses = others | {peers.key: peers.own_status()}
                ignored = ignored_members(statuses)
                if not ignored and self._is_separated_pair(others):
                    peers.notify("the two members' models are too far apart for a final mean, so each keeps its own")
                    yield from peers.end_run()
                    return
                sources = [key for key, status in statuses.items() if status.step and key not in ignored]
                sources = sorted(sources, key=lambda key: (-statuses[key].step, key))[:MEAN_MODELS_MAX]
                if others:
                    yield from self._collect_fragments(fragment_buffer, sources)
                complete_members = sorted(key for key in sources if fragment_buffer.count(key) == len(self._requests))
                for key in transfer.outliers_among(fragment_buffer, complete_members, {}):
                    member_name = "this member" if key == peers.key else f"member {key.hex()[:8]}"
                    peers.notify(f"the final mean leaves out the model of {member_name}, which is far from the others'")
                    complete_members.remove(key)
                    sources.remove(key)
                digest = hashlib.sha256(b"".join(complete_members)).digest()[:START_DIGEST_BYTES]
                peers.set_status(final_mean=digest)
                yield from self._wait_for_peers("to get the mean", lambda status: bool(status.final_mean))
                final_statuses = peers.statuses(include_departed=True)
                yield from peers.end_run()  # before writing the mean, so that no peer downloads it as our own model
            # Include peers that have finished without waiting for us.
            others |= {key: status for key, status in final_statuses.items() if status.final_mean}
            differing_count = sum(
                not complete_members or key not in final_statuses or final_statuses[key].final_mean != digest
                for key in others
            )
            # If other members disagree and only the local model is complete, keep it instead of its quantized copy.
            if has_mean := bool(complete_members) and not (differing_count and complete_members == [peers.key]):
                sync.whole.write(transfer.mean_fragments(fragment_buffer, complete_members))
            else:
                sync.sync_now()  # peers that run version 0.4.0 finish by pairwise averaging, so apply their updates
        if not differing_count and others and len(complete_members) < len(sources):
            peers.notify(f"the final mean has only {len(complete_members)} of {len(sources)} members' models")
        if differing_count:
            outcome = f"the mean of {len(complete_members)} of {len(sources)} models" if has_mean else "its own model"
            warnings.warn(
                f"the final averaging is incomplete: this member has {outcome}, and {differing_count} of the other "
                f"{len(others)} may have a different model. Members have left, could not be reached, stayed in their "
                "`with` block, or need a newer gossip. To make the models equal, copy one member's model to the others",
                stacklevel=6,
            )

    def _is_separated_pair(self, others: dict[bytes, Status]) -> bool:
        """Return whether we have a single peer, and either of us ignores the other."""
        own_status = self._peers.own_status()
        return len(others) == 1 and any(
            own_status.is_ignoring(key) or status.is_ignoring(self._peers.key) for key, status in others.items()
        )

    def _collect_fragments(self, fragment_buffer: FragmentBuffer, sources: list[bytes]) -> Waits[None]:
        """Fill `fragment_buffer` with the encoded models of `sources`, which may include this member."""
        local_key = self._peers.key
        others = [key for key in sources if key != self._peers.key]
        received = 0

        def on_fragment(member: bytes, index: int, body: bytes) -> None:
            nonlocal received
            if not is_difference(body):
                raise malformed("a fragment quantized to 8 bits, which is too coarse for the final mean")
            self._transfer.decode(index, body)
            fragment_buffer.put(member, index, body)
            received += 1

        def should_continue() -> bool:
            share = received / len(others) / len(self._requests)
            notice = f"{share:.0%} of the others' updates received" if share else "waiting for the others' loops to end"
            return self._progress.should_continue(share, f"final averaging: {notice}")

        yield from self._peers.download(others, self._requests, on_fragment, should_continue)
        for request in self._requests if local_key in sources else ():
            if (encoded := self._transfer.encode(request)) is not None:
                fragment_buffer.put(local_key, request.index, encoded.body)

    def _wait_for_peers(self, activity: str, is_done: Callable[[Status], bool]) -> Waits[None]:
        while pending := [status for status in self._peers.statuses().values() if not is_done(status)]:
            # Any change of this tuple counts as progress. The received bytes are counted in units of 2 MiB.
            state = activity, len(pending), self._transfer.served, pending[0].bytes_received >> 21
            if not self._progress.should_continue(
                state, f"final averaging: waiting for {len(pending)} of the members {activity}"
            ):
                return
            yield POLL_S
