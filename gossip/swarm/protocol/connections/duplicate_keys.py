"""Detects two processes that run with the same key file.

A key identifies a node, so a new connection with a peer's key replaces that peer's old connection. After a restart,
this happens once. If two processes share a key, it happens every time either process reconnects. The two processes
cannot detect this themselves, but their peers can.
"""

from collections import deque

from gossip.swarm.protocol.interface.events import Effect, Emit

# Warn if a peer's connection is replaced this many times within REPLACEMENT_WINDOW_S. Restarts and unreliable networks
# cause fewer replacements.
REPLACEMENTS_TO_WARN = 3
REPLACEMENT_WINDOW_S = 60.0
WARNING_INTERVAL_S = 600.0
REPLACEMENT_HISTORY_MAX = 64  # number of recent replacements that are stored, over all peers
ADVICE = "two processes use one key file; give each its own --key"


class DuplicateKeys:
    """Counts how often each peer's connection (link) is replaced by a new connection with the same key."""

    def __init__(self) -> None:
        self._replacements: deque[tuple[bytes, float]] = deque(maxlen=REPLACEMENT_HISTORY_MAX)
        self._warned_at: dict[bytes, float] = {}

    def on_replaced(self, peer: bytes, now: float) -> list[Effect]:
        """Record that a new link of `peer` has replaced its old one, and warn if that happens too often."""
        self._replacements.append((peer, now))
        count = sum(key == peer and now - at <= REPLACEMENT_WINDOW_S for key, at in self._replacements)
        self._warned_at = {key: at for key, at in self._warned_at.items() if now - at < WARNING_INTERVAL_S}
        if count < REPLACEMENTS_TO_WARN or peer in self._warned_at:
            return []
        self._warned_at[peer] = now
        return [Emit("same_key_elsewhere", {"peer": peer.hex()[:8], "times": count, "advice": ADVICE})]
