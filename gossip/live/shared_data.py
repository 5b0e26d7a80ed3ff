"""Fetches the samples that members share, for a node that joins without data of its own."""

from __future__ import annotations

import time
from collections.abc import Sequence

from gossip.live.fetcher import Fetcher, message_in
from gossip.net.transport import ZmqTransport
from gossip.protocol.chunks.shared_samples import SharedSamples
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import PayloadKind, SharedList
from gossip.protocol.interface.wire_events import FramesReceived, LinkDown, WireEvent

WITHIN_S = 15.0  # timeout until the first parcel (an encoded set of samples) starts to arrive
QUIET_S = 1.0  # once a parcel is complete, stop after this long without a message


def shared_by_members(
    transport: ZmqTransport, spec_hash: bytes, seeds: Sequence[tuple[str, bytes]]
) -> tuple[bytes, ...]:
    """Download the parcels of samples that the seeds currently share.

    Args:
        transport: The node's transport. Unrelated events are put back into it for the engine.
        spec_hash: The experiment's hash.
        seeds: (address, key) of the members to ask.

    Returns:
        The encoded parcels; empty if no member shares samples.
    """
    shared, taken, kept = SharedSamples((), 0), list[bytes](), list[WireEvent]()
    heard_at = time.perf_counter()

    def carry_out(effects: list[ev.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ev.TakeShared):
                taken.append(effect.parcel)
            elif isinstance(effect, ev.Send):
                fetcher.send(effect.peer, effect.message)

    def on_other(event: WireEvent) -> None:
        nonlocal heard_at
        if isinstance(event, FramesReceived) and isinstance(message := message_in(event), SharedList):
            heard_at = time.perf_counter()
            carry_out(shared.on_list(event.peer, message, heard_at))
            return
        kept.append(event)
        if isinstance(event, LinkDown):
            carry_out(shared.on_link_down(event.peer, time.perf_counter()))

    fetcher = Fetcher(transport, spec_hash, PayloadKind.SHARED, on_other, seeds)
    while (now := time.perf_counter()) < heard_at + (QUIET_S if taken else WITHIN_S):
        carry_out(shared.on_tick(now))
        for reply in fetcher.poll(QUIET_S / 4):
            heard_at = time.perf_counter()
            carry_out(shared.on_piece(reply.peer, reply.number, reply.body, heard_at, ()))
    transport.put_back(kept)
    return tuple(taken)
