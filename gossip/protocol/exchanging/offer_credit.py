"""How many of a peer's offers are answered: little more than its fair share, however many it sends.

Each offer moves our model, so whoever sent most would decide what everybody learns. Fair is what the median peer sends
for each step that it makes: fast nodes may send more. Offers beyond that are refused as if we were busy. An offer that
is much larger than usual counts as several, since it moves as much more of the model. Its size is its number of
blocks: in bytes, one without momentum and with few bits would pass for a third of what it moves.
"""

from __future__ import annotations

import statistics
from collections import OrderedDict
from dataclasses import dataclass

from gossip.protocol.members.membership import Membership

# Times as many offers as the median peer, for each step. With 3, five of sixteen members that train on wrong labels and
# flood the others cost 21 points with Dirichlet(0.3), with 1.5 they cost 6. Where speeds are ten times apart, up to 7 %
# of an honest member's offers are refused. Where most members have slow lines, the others refuse up to a quarter of
# each other's: they offer more often than is usual.
SHARE_MAX = 1.5
LARGE = 2.0  # times the usual size still count as one offer; or that of our own, where most peers have slow lines
AT_ONCE = 8.0  # offers that nobody has to earn: steps become known a second late, and partners are drawn at random
COMPARED = 4  # peers that must be known before anybody is refused
KNOWN_FROM = 50  # steps of a peer until it counts as known
REMEMBERED = 400  # steps over which a peer's offers are counted
PEERS_MAX = 256


@dataclass(slots=True)
class _Peer:
    step: int  # its last known one
    steps: float = 0.0  # and offers: both of about the last REMEMBERED steps
    offers: float = 0.0
    blocks: int = 0  # in its last offer that was answered
    credit: float = AT_ONCE


class OfferCredit:
    """Of one node's peers."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._peers: OrderedDict[bytes, _Peer] = OrderedDict()
        self._own_blocks = 0.0

    def covers(self, key: bytes) -> bool:
        """Counts an offer of this peer. Returns whether to answer it."""
        member = self._membership.members.get(key)
        if member is None:
            return True
        peer = self._peers.setdefault(key, _Peer(member.status.step))
        self._peers.move_to_end(key)
        if len(self._peers) > PEERS_MAX:
            self._peers.popitem(last=False)
        made, peer.step = max(0, member.status.step - peer.step), member.status.step
        peer.steps, peer.offers = peer.steps + made, peer.offers + 1
        if peer.steps > REMEMBERED:
            peer.steps, peer.offers = peer.steps / 2, peer.offers / 2
        rates = [each.offers / each.steps for each in self._peers.values() if each.steps >= KNOWN_FROM]
        is_known = len(rates) >= COMPARED  # until then, only large offers use up credit
        per_step = SHARE_MAX * statistics.median_low(rates) if is_known else AT_ONCE / KNOWN_FROM
        peer.credit = min(AT_ONCE, peer.credit + per_step * made)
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
        if len(sizes) >= COMPARED:
            peer.credit -= max(0.0, blocks / (LARGE * max(statistics.median_low(sizes), self._own_blocks)) - 1.0)

    def on_own_offer(self, blocks: float) -> None:
        """Ours have so many where the partner's line does not make them smaller."""
        self._own_blocks = blocks
