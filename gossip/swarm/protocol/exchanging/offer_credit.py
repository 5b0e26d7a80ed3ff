"""Rate-limits each peer's offers.

Each offer that we answer pulls our model towards the sender's model. Without a limit, the peer that sends the most
offers would dominate training. A peer's allowance is a small multiple of the median number of offers per training step,
so a peer that trains faster may send more offers. Offers beyond the allowance are refused with the code BUSY.

A refused offer costs credit too. An honest peer backs off after a refusal, and soon has credit again. A peer that keeps
flooding us never does, so it gains less influence than if it had kept to the limit.

An unusually large offer counts as several offers, since it changes more of the model. Size is measured in blocks. Bytes
would be a poor measure: an offer with coarse quantisation and no momentum changes the same parameters with a third of
the bytes.
"""

import statistics
from dataclasses import dataclass

from gossip.swarm.protocol.exchanging.config import DEFAULTS, CreditConfig
from gossip.swarm.protocol.interface.bookkeeping import put_newest
from gossip.swarm.protocol.members.membership import Membership

PEERS_MAX = 256


@dataclass(slots=True)
class _Peer:
    step: int  # the peer's last reported step
    credit: float  # how many more offers the peer may send now
    steps: float = 0.0  # number of the peer's recent steps; halved whenever it exceeds `memory_steps`
    offers: float = 0.0  # number of the peer's offers during those steps
    blocks: int = 0  # size of the peer's last answered offer


class OfferCredit:
    """Tracks each peer's credit, which it earns by training steps and spends on offers."""

    def __init__(self, membership: Membership, config: CreditConfig = DEFAULTS.credit) -> None:
        self._config = config
        self._membership = membership
        self._peers: dict[bytes, _Peer] = {}
        self._own_blocks = 0.0

    def admit_offer(self, key: bytes) -> bool:
        """Counts an offer of this peer. Returns whether to answer it."""
        member = self._membership.members.get(key)
        if member is None:
            return True
        config = self._config
        peer = self._peers.get(key) or _Peer(member.status.step, config.burst)
        put_newest(self._peers, key, peer, PEERS_MAX)
        new_steps = max(0, member.status.step - peer.step)
        peer.step = member.status.step
        peer.steps += new_steps
        peer.offers += 1
        if peer.steps > config.memory_steps:
            peer.steps /= 2
            peer.offers /= 2
        rates = [record.offers / record.steps for record in self._peers.values() if record.steps]
        has_enough_peers = len(rates) >= config.peers_min  # with fewer peers, only large offers cost credit
        earned_credit = new_steps * config.share_max * statistics.median_low(rates) if has_enough_peers else new_steps
        peer.credit = min(config.burst, peer.credit + earned_credit)
        if peer.credit < 1.0:
            if has_enough_peers and peer.credit > -config.burst:
                peer.credit -= config.refusal_cost
            return False
        if has_enough_peers:
            peer.credit -= 1
        return True

    def on_answered(self, key: bytes, blocks: int) -> None:
        """Charges a peer extra for an oversized offer that we have answered.

        The peer's credit may become negative. A peer can thus send large offers, provided that it sends them rarely.
        """
        peer = self._peers.get(key)
        if peer is None:
            return
        peer.blocks = blocks
        sizes = [record.blocks for record in self._peers.values() if record.blocks]
        if len(sizes) >= self._config.peers_min:
            max_blocks = self._config.share_max * max(statistics.median_low(sizes), self._own_blocks)
            peer.credit -= max(0.0, blocks / max_blocks - 1.0)

    def on_own_offer(self, blocks: float) -> None:
        """Records the size of our own offers, in blocks, before any reduction for the partner's slow connection."""
        self._own_blocks = blocks
