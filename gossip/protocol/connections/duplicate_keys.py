"""Detects two processes that run with the same key file.

A new connection with a peer's key replaces the old one. A node that restarts does that once. Two processes with one key
replace each other again and again, whenever either of them dials. Only their peers can see it.
"""

from __future__ import annotations

from collections import deque

from gossip.protocol.interface.events import Effect, Emit

REPLACED_MAX = 3  # warn at this many replaced links within WITHIN_S: restarts and bad networks cause fewer
WITHIN_S = 60.0
WARNING_INTERVAL_S = 600.0
REMEMBERED_MAX = 64
ADVICE = "two processes use one key file; give each its own --key"


class DuplicateKeys:
    """Counts how often a link of each peer was replaced by a newer one of the same key."""

    def __init__(self) -> None:
        self._replacements: deque[tuple[bytes, float]] = deque(maxlen=REMEMBERED_MAX)
        self._warned_at: dict[bytes, float] = {}

    def on_replaced(self, peer: bytes, now: float) -> list[Effect]:
        """Record that a new link of `peer` has replaced its old one, and warn if that happens too often."""
        self._replacements.append((peer, now))
        count = sum(key == peer and now - at <= WITHIN_S for key, at in self._replacements)
        self._warned_at = {key: at for key, at in self._warned_at.items() if now - at < WARNING_INTERVAL_S}
        if count < REPLACED_MAX or peer in self._warned_at:
            return []
        self._warned_at[peer] = now
        return [Emit("same_key_elsewhere", {"peer": peer.hex()[:8], "times": count, "advice": ADVICE})]
