"""How many of a peer's offers are answered: little more than its fair share, however many it sends.

Each offer moves our model, so whoever sent most would decide what everybody learns. Fair is what the median peer sends
for each step that it makes: fast nodes may send more. Offers beyond that are refused as if we were busy. An offer that
is much larger than usual counts as several, since it moves as much more of the model.
"""

from __future__ import annotations

import statistics
from collections import OrderedDict
from dataclasses import dataclass

from gossip.protocol.members.membership import Membership

# Times as many offers as the median peer, for each step. With 3, five of sixteen members that train on wrong labels and
# flood the others cost 21 points with Dirichlet(0.3), with 1.5 they cost 6. Where speeds are ten times apart, up to 7 %
# of an honest member's offers are refused.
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
    steps: float = 0.0  # and offers, and their bytes: all of about the last REMEMBERED steps
    offers: float = 0.0
    size: float = 0.0
    credit: float = AT_ONCE


class OfferCredit:
    """Of one node's peers."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._peers: OrderedDict[bytes, _Peer] = OrderedDict()

    def covers(self, key: bytes, size: int = 1, own_size: float = 1.0) -> bool:
        """Counts an offer of this peer. Returns whether to answer it. Sizes are in bytes: its own, and that of ours."""
        member = self._membership.members.get(key)
        if member is None:
            return True
        peer = self._peers.setdefault(key, _Peer(member.status.step))
        self._peers.move_to_end(key)
        if len(self._peers) > PEERS_MAX:
            self._peers.popitem(last=False)
        made, peer.step = max(0, member.status.step - peer.step), member.status.step
        peer.steps, peer.offers, peer.size = peer.steps + made, peer.offers + 1, peer.size + size
        if peer.steps > REMEMBERED:
            peer.steps, peer.offers, peer.size = peer.steps / 2, peer.offers / 2, peer.size / 2
        known = [each for each in self._peers.values() if each.steps >= KNOWN_FROM]
        if len(known) < COMPARED:
            return True
        per_step = statistics.median_low([each.offers / each.steps for each in known])
        peer.credit = min(AT_ONCE, peer.credit + SHARE_MAX * per_step * made)
        if peer.credit < 1.0:
            return False
        usual = statistics.median_low([each.size / each.offers for each in known])
        peer.credit -= max(1.0, size / (LARGE * max(1.0, usual, own_size)))  # into debt: rare ones may be large
        return True
