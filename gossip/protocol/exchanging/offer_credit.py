"""How many of a peer's offers are answered: little more than its fair share, however many it sends.

Each offer moves our model, so whoever sent most would decide what everybody learns. Fair is what the median peer sends
for each step that it makes: fast nodes may send more. Offers beyond that are refused as if we were busy. An offer that
is much larger than usual counts as several, since it moves as much more of the model. Its size is its number of
blocks: in bytes, one without momentum and with few bits would pass for a third of what it moves.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass

from gossip.protocol.exchanging.config import DEFAULTS, CreditConfig
from gossip.protocol.interface.bookkeeping import put_newest
from gossip.protocol.members.membership import Membership

PEERS_MAX = 256


@dataclass(slots=True)
class _Peer:
    step: int  # its last known one
    credit: float
    steps: float = 0.0  # and offers: both of about the last `memory_steps` steps
    offers: float = 0.0
    blocks: int = 0  # in its last offer that was answered


class OfferCredit:
    """The credit that each peer has with this node."""

    def __init__(self, membership: Membership, config: CreditConfig = DEFAULTS.credit) -> None:
        self._config = config
        self._membership = membership
        self._peers: dict[bytes, _Peer] = {}
        self._own_blocks = 0.0

    def covers(self, key: bytes) -> bool:
        """Counts an offer of this peer. Returns whether to answer it."""
        member = self._membership.members.get(key)
        if member is None:
            return True
        config = self._config
        peer = self._peers.get(key) or _Peer(member.status.step, config.burst)
        put_newest(self._peers, key, peer, PEERS_MAX)
        made, peer.step = max(0, member.status.step - peer.step), member.status.step
        peer.steps, peer.offers = peer.steps + made, peer.offers + 1
        if peer.steps > config.memory_steps:
            peer.steps, peer.offers = peer.steps / 2, peer.offers / 2
        rates = [each.offers / each.steps for each in self._peers.values() if each.steps]
        is_known = len(rates) >= config.peers_min  # until then, only large offers use up credit
        earned = made * config.share_max * statistics.median_low(rates) if is_known else made
        peer.credit = min(config.burst, peer.credit + earned)
        if peer.credit < 1.0:
            return False
        peer.credit -= is_known
        return True

    def on_answered(self, key: bytes, blocks: int) -> None:
        """An offer of this peer had so many blocks. It may go into debt for them: rare offers may be large."""
        if (peer := self._peers.get(key)) is None:
            return
        peer.blocks = blocks
        sizes = [each.blocks for each in self._peers.values() if each.blocks]
        if len(sizes) >= self._config.peers_min:
            largest = self._config.share_max * max(statistics.median_low(sizes), self._own_blocks)
            peer.credit -= max(0.0, blocks / largest - 1.0)

    def on_own_offer(self, blocks: float) -> None:
        """Ours have so many where the partner's connection does not make them smaller."""
        self._own_blocks = blocks
