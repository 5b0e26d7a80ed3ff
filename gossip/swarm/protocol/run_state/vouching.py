"""Records how much each peer has contributed to the run, so that contributors can be credited.

Nodes send each other these records in `Thanks` messages, in which contributors are called *helpers*. A contribution
consists of exchanges, samples and time. Three rules limit cheating:

- Only exchanges that this node started count. The node picks its partners at random, so a peer gains nothing by
  starting more exchanges.
- A peer reports its own sample count. Only the increase between two exchanges is credited, clipped to what a node could
  plausibly process in that time.
- When the table is full, the peer with the fewest exchanges is dropped, so a flood of new identities cannot displace
  long-standing contributors.
"""

import math
from dataclasses import dataclass
from typing import Any

from gossip.swarm.protocol.interface.events import Effect, Send, Vouch
from gossip.swarm.protocol.interface.messages import CONTRIBUTORS_MAX, COUNT_MAX, Helper, Thanks, ThanksRequest

# A peer's records are first requested after this many exchanges, to skip peers that stay only briefly.
FIRST_REQUEST_EXCHANGES = 4
# The request is repeated whenever the exchange count has grown by this factor. Our copy of a peer's records thus misses
# at most the last fifth of the run, while a million exchanges cause only 60 requests.
REQUEST_GROWTH_FACTOR = 1.25
ANSWER_EVERY_S = 5.0  # minimum time between answers to the same peer: an answer can take 50 kB
ASK_EVERY_S = 2 * ANSWER_EVERY_S  # long enough that the peer does not ignore our next request
CREDITED_GAP_MAX_S = 600.0  # a longer gap between two exchanges is not credited as contributed time


@dataclass(slots=True)
class _PeerRecord:
    """The observed contribution of one peer since our first exchange with it."""

    name: str = ""
    exchanges: int = 0
    samples: int = 0
    seconds: float = 0.0
    # The sample count that the peer reported at `claimed_at`. None until this process has exchanged with the peer.
    claimed: int | None = None
    claimed_at: float = 0.0
    next_request_exchanges: float = FIRST_REQUEST_EXCHANGES  # exchange count at which to request its records again
    asked_at: float = -math.inf  # when we last requested the peer's records
    is_asked: bool = False  # whether a request of ours waits for its answer


class Vouching:
    """Holds our records of our partners' contributions, and the records received from them."""

    def __init__(self, name: str = "") -> None:
        """Start with no records. `name` is the user's display name, which is sent with our records."""
        self.peer_records: dict[bytes, Thanks] = {}  # the latest records received from each peer
        self._name = name
        self._peers: dict[bytes, _PeerRecord] = {}
        self._answered_at: dict[bytes, float] = {}

    def thanks(self) -> Thanks:
        """Return our records as a Thanks message, the peers with the most exchanges first."""
        ranked = sorted(self._peers.items(), key=lambda item: (-item[1].exchanges, item[0]))
        helpers: list[Helper] = [(key, p.name, p.exchanges, p.samples, int(p.seconds)) for key, p in ranked]
        return Thanks(self._name, tuple(helpers))

    def on_exchanged(
        self, peer: bytes, claimed: int, max_plausible_per_s: float, now: float, is_last: bool = False
    ) -> list[Effect]:
        """Credit a peer for a successful exchange that we began, and request its records if due.

        Args:
            peer: The partner.
            claimed: The total number of samples that it reports.
            max_plausible_per_s: The highest plausible samples per second of a node, or 0 if not known yet.
            now: The current time in seconds.
            is_last: Whether training has ended. If so, the peer's records are due whatever the exchange count.
        """
        record = self._peers.get(peer) or self._add_peer(peer)
        record.exchanges += 1
        if record.claimed is None:
            record.claimed = claimed
            record.claimed_at = now
        elif max_plausible_per_s > 0:  # otherwise the increase is counted at a later exchange
            elapsed_s = now - record.claimed_at
            increase = min(claimed - record.claimed, max_plausible_per_s * elapsed_s)
            record.samples = min(COUNT_MAX, record.samples + max(0, int(increase)))
            record.seconds += elapsed_s if elapsed_s <= CREDITED_GAP_MAX_S else 0.0
            record.claimed = claimed
            record.claimed_at = now
        is_due = (is_last or record.exchanges >= record.next_request_exchanges) and now >= record.asked_at + ASK_EVERY_S
        if not is_due:
            return []
        record.next_request_exchanges = REQUEST_GROWTH_FACTOR * record.exchanges
        record.asked_at = now
        record.is_asked = True
        return [Send(peer, ThanksRequest())]

    def on_request(self, peer: bytes, now: float) -> list[Effect]:
        self._answered_at = {
            key: answered_at for key, answered_at in self._answered_at.items() if now < answered_at + ANSWER_EVERY_S
        }
        if peer in self._answered_at:
            return []
        self._answered_at[peer] = now
        return [Vouch(peer, self.thanks())]  # the engine signs our records and sends them to the peer

    def on_thanks(self, peer: bytes, thanks: Thanks) -> None:
        """Store the records of `peer`, unless we did not request them."""
        record = self._peers.get(peer)
        if record is not None and record.is_asked:
            record.name = thanks.name
            record.is_asked = False
            self.peer_records[peer] = thanks

    def state_dict(self) -> list[list[Any]]:
        """Return our records as plain JSON for a checkpoint."""
        return [[key.hex(), *others] for key, *others in self.thanks().helpers]

    def restore(self, state: list[list[Any]]) -> None:
        for key, name, exchanges, samples, seconds in state:
            self._peers[bytes.fromhex(key)] = _PeerRecord(
                name, exchanges, samples, seconds, next_request_exchanges=exchanges + 1
            )

    def _add_peer(self, peer: bytes) -> _PeerRecord:
        """Create the record of a new peer. If the table is full, drop the peer with the fewest exchanges."""
        if len(self._peers) >= CONTRIBUTORS_MAX:
            least_active = min(self._peers, key=lambda key: self._peers[key].exchanges)
            del self._peers[least_active]
            self.peer_records.pop(least_active, None)
        self._peers[peer] = _PeerRecord()
        return self._peers[peer]
