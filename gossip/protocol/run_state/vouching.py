"""Counts what this node's peers do for the run, as far as it sees it, and collects what they have seen of theirs.

Only exchanges that this node began count: it draws its partners by itself, so nobody gains by sending more. What a peer
trains on is its own claim. Only the growth between two exchanges counts, and no more than a node can do in that time.
Whoever exchanged most is remembered, so new keys push nobody out who has helped for long.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from gossip.protocol.interface.events import Effect, Send, Vouch
from gossip.protocol.interface.messages import COUNT_MAX, HELPERS_MAX, Helper, Thanks, ThanksRequest

ASK_AFTER = 4  # exchanges with a peer: passers-by are not asked
# A peer is asked again after so many times the exchanges. So what is known of it is at most a fifth older than the run,
# and in a million exchanges it is asked 60 times.
ASK_AGAIN = 1.25
UNANSWERED_MAX = 2  # versions before 0.3.0 do not know the request, and log each as an error
ANSWER_EVERY_S = 5.0  # to the same peer: an answer can take 50 kB
ASK_EVERY_S = 2 * ANSWER_EVERY_S  # at most, so that no question is too early
AWAY_S = 600.0  # a longer break between two exchanges does not count as time that a peer has helped


@dataclass(slots=True)
class _Peer:
    """What we have seen of one peer since we first exchanged with it."""

    name: str = ""
    exchanges: int = 0
    samples: int = 0
    seconds: float = 0.0
    claimed: int | None = None  # its own count of samples at the time `at`; None since our restart
    at: float = 0.0
    ask_at: float = ASK_AFTER  # so many exchanges
    asked_at: float = -math.inf
    unanswered: int = 0


class Vouching:
    """The work that we vouch for, and what our peers vouch for."""

    def __init__(self, name: str = "") -> None:
        """name: of the person whose node this is, for those who ask."""
        self.heard: dict[bytes, Thanks] = {}  # by peer, its latest answer
        self._name = name
        self._peers: dict[bytes, _Peer] = {}
        self._answered_at: dict[bytes, float] = {}

    def thanks(self) -> Thanks:
        """What we tell those who ask: whoever exchanged most with us comes first."""
        most = sorted(self._peers.items(), key=lambda item: (-item[1].exchanges, item[0]))
        helpers: list[Helper] = [(key, p.name, p.exchanges, p.samples, int(p.seconds)) for key, p in most]
        return Thanks(self._name, tuple(helpers))

    def on_exchanged(
        self, peer: bytes, claimed: int, possible_per_s: float, now: float, is_last: bool = False
    ) -> list[Effect]:
        """`peer` has answered our offer, and we could read each other. is_last: the run is over but for averaging.

        claimed: samples that it says it has trained on. possible_per_s: how many a node can; 0 if nobody knows yet.
        """
        seen = self._peers.get(peer) or self._begin(peer)
        seen.exchanges += 1
        if seen.claimed is None:
            seen.claimed, seen.at = claimed, now
        elif possible_per_s > 0:  # until then, the next growth is counted from where this one began
            elapsed_s = now - seen.at
            grown = min(claimed - seen.claimed, possible_per_s * elapsed_s)
            seen.samples = min(COUNT_MAX, seen.samples + max(0, int(grown)))
            seen.seconds += elapsed_s if elapsed_s <= AWAY_S else 0.0
            seen.claimed, seen.at = claimed, now
        is_due = (is_last or seen.exchanges >= seen.ask_at) and now >= seen.asked_at + ASK_EVERY_S
        if not is_due or seen.unanswered >= UNANSWERED_MAX:
            return []
        seen.ask_at, seen.asked_at = ASK_AGAIN * seen.exchanges, now
        seen.unanswered += 1
        return [Send(peer, ThanksRequest())]

    def on_request(self, peer: bytes, now: float) -> list[Effect]:
        self._answered_at = {key: at for key, at in self._answered_at.items() if now < at + ANSWER_EVERY_S}
        if peer in self._answered_at:
            return []
        self._answered_at[peer] = now
        return [Vouch(peer, self.thanks())]

    def on_thanks(self, peer: bytes, thanks: Thanks) -> None:
        """Keep the answer of `peer`. One that we did not ask for changes nothing."""
        seen = self._peers.get(peer)
        if seen is not None and seen.unanswered:
            seen.name, seen.unanswered = thanks.name, 0
            self.heard[peer] = thanks

    def notes(self) -> list[list[Any]]:
        """What goes on after a restart, as plain JSON."""
        return [[key.hex(), *others] for key, *others in self.thanks().helpers]

    def restore(self, notes: list[list[Any]]) -> None:
        for key, name, exchanges, samples, seconds in notes:
            self._peers[bytes.fromhex(key)] = _Peer(name, exchanges, samples, seconds, ask_at=exchanges + 1)

    def _begin(self, peer: bytes) -> _Peer:
        """Remember one more peer, if need be in the place of the one that exchanged least."""
        if len(self._peers) >= HELPERS_MAX:
            least = min(self._peers, key=lambda key: self._peers[key].exchanges)
            del self._peers[least]
            self.heard.pop(least, None)
        self._peers[peer] = _Peer()
        return self._peers[peer]
