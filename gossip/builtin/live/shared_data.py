"""Fetches the samples that members share, for a node that joins without data of its own."""

import time
from collections.abc import Sequence

from gossip.node.fetcher import Fetcher, message_from_event
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.chunks.shared_samples import SharedSamples
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import PayloadKind, SharedList
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown, WireEvent

FIRST_PARCEL_TIMEOUT_S = 15.0  # timeout until the first parcel (an encoded set of samples) starts to arrive
IDLE_TIMEOUT_S = 1.0  # once a parcel is complete, stop after this long without a message


def fetch_shared_samples(
    transport: ZmqTransport, spec_hash: bytes, seeds: Sequence[tuple[str, bytes]]
) -> tuple[bytes, ...]:
    """Download the parcels (encoded sets of samples) that the given members currently share.

    Args:
        transport: The node's transport. Unrelated events are put back into it for the engine.
        spec_hash: The experiment's hash.
        seeds: (address, key) of the members to ask.

    Returns:
        The encoded parcels; empty if no member shares samples.
    """
    shared_samples = SharedSamples((), 0)
    parcels = list[bytes]()
    deferred_events = list[WireEvent]()
    last_message_at = time.perf_counter()

    def apply_effects(effects: list[ev.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ev.AddSharedSamples):
                parcels.append(effect.parcel)
            elif isinstance(effect, ev.Send):
                fetcher.send(effect.peer, effect.message)

    def on_other_event(event: WireEvent) -> None:
        nonlocal last_message_at
        # A SharedList message lists the parcels that its sender has.
        if isinstance(event, FramesReceived) and isinstance(message := message_from_event(event), SharedList):
            last_message_at = time.perf_counter()
            apply_effects(shared_samples.on_list(event.peer, message, last_message_at))
            return
        deferred_events.append(event)
        if isinstance(event, LinkDown):
            apply_effects(shared_samples.on_link_down(event.peer, time.perf_counter()))

    fetcher = Fetcher(transport, spec_hash, PayloadKind.SHARED, on_other_event, seeds)
    while (now := time.perf_counter()) < last_message_at + (IDLE_TIMEOUT_S if parcels else FIRST_PARCEL_TIMEOUT_S):
        apply_effects(shared_samples.on_tick(now))
        for reply in fetcher.poll(IDLE_TIMEOUT_S / 4):
            last_message_at = time.perf_counter()
            apply_effects(shared_samples.on_data(reply.peer, reply.number, reply.body, last_message_at, ()))
    transport.put_back(deferred_events)
    return tuple(parcels)
