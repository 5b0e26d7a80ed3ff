"""Gets what members share of their own data, for one that joins without any: it has to train on something."""

from __future__ import annotations

import time
from collections.abc import Sequence

from gossip.errors import PeerError
from gossip.net import wire
from gossip.net.transport import ZmqTransport
from gossip.protocol.chunks.shared_samples import SharedSamples
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import PayloadKind, SharedList
from gossip.protocol.interface.wire_events import FramesReceived, LinkDown, LinkUp, WireEvent

WITHIN_S = 15.0  # for the first parcel to begin
QUIET_S = 1.0  # after a parcel without another one
DIAL_EVERY_S = 2.0


def shared_by_members(
    transport: ZmqTransport, spec_hash: bytes, seeds: Sequence[tuple[str, bytes]]
) -> tuple[bytes, ...]:
    """The parcels that the members among the seeds have now; () where nobody shares anything.

    seeds: (address, key) of members. What else they send is put back for the engine.
    """
    shared, taken, kept = SharedSamples((), 0), list[bytes](), list[WireEvent]()
    linked: dict[bytes, None] = {}
    heard_at, dial_at = time.monotonic(), 0.0
    while (now := time.monotonic()) < heard_at + (QUIET_S if taken else WITHIN_S):
        if not linked and now >= dial_at:
            dial_at = now + DIAL_EVERY_S
            for address, key in seeds:
                transport.dial(key, address.split(",")[0])
        effects = shared.on_tick(now)
        for event in transport.poll(QUIET_S / 4):
            match event:
                case LinkUp(peer=peer):
                    linked[peer] = None
                case LinkDown(peer=peer):
                    linked.pop(peer, None)
                    effects += shared.on_link_down(peer, now)
            more = _answer(shared, event, spec_hash, now)
            if more is None:
                kept.append(event)
            else:
                heard_at, effects = now, effects + more
        for effect in effects:
            if isinstance(effect, ev.TakeShared):
                taken.append(effect.parcel)
            elif isinstance(effect, ev.Send):
                frame = wire.encode_message(effect.message)
                transport.send(effect.peer, (frame,), wire.kind_of_message(effect.message))
    transport.put_back(kept)
    return tuple(taken)


def _answer(shared: SharedSamples, event: WireEvent, spec_hash: bytes, now: float) -> list[ev.Effect] | None:
    """What follows from a message about shared samples; None for anything else."""
    try:
        match event:
            case FramesReceived(peer=peer, frames=(head, body)):
                header = wire.decode_header(head, spec_hash)
                if header.kind == PayloadKind.SHARED:
                    return shared.on_piece(peer, header.number, body, now, ())
            case FramesReceived(peer=peer, frames=(frame,)):
                message = wire.decode_message(frame)
                if isinstance(message, SharedList):
                    return shared.on_list(peer, message, now)
    except PeerError:
        return None
    return None
