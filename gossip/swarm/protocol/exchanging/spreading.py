"""Spreads a streamed model's messages over a long step.

They all become ready just after a step. Sent at once, they would either leave a congested link idle for the rest of the
next step, or keep probes and other programs waiting in its queue for that long.
"""

import math
from collections import deque
from dataclasses import replace

from gossip.swarm.protocol.exchanging.queueing_delay import stamp
from gossip.swarm.protocol.interface.events import Effect, SendPayload
from gossip.swarm.protocol.interface.messages import PayloadKind


class Spreading:
    """Holds offers and answers back, in order, so that those of a step leave at an even rate over `span_s`."""

    def __init__(self) -> None:
        self.began_at = math.inf  # since when every step has had a span
        self._held: deque[SendPayload] = deque()
        self._held_bytes = 0
        self._ends_at = -math.inf  # by when all must have left
        self._sent_at = -math.inf  # of the last message
        self._sent_bytes = 0

    def on_step(self, span_s: float, now: float) -> None:
        """Begin a step's messages. With a span of 0, they are sent at once."""
        self.began_at = min(self.began_at, now) if span_s else math.inf
        self._ends_at = now + span_s
        self._sent_at, self._sent_bytes = now, 0

    def filter(self, effects: list[Effect], now: float, is_training: bool) -> list[Effect]:
        """Return the effects without the messages that must wait, and with those that have waited long enough."""
        if now >= self._ends_at and not self._held:
            return effects
        passed: list[Effect] = []
        for effect in effects:
            if isinstance(effect, SendPayload) and effect.header.kind in (PayloadKind.OFFER, PayloadKind.ANSWER):
                self._held.append(effect)
                self._held_bytes += len(effect.body)
            else:
                passed.append(effect)
        while self._held and (self.next_deadline() <= now or not is_training):
            message = self._held.popleft()
            self._sent_at, self._sent_bytes = now, len(message.body)
            self._held_bytes -= self._sent_bytes
            # The partner measures the link's delay from this time stamp.
            header = replace(message.header, sent_at=stamp(now))
            passed.append(SendPayload(message.peer, header, message.body))
        return passed

    def next_deadline(self) -> float:
        """Return when the last message has had its share of the remaining time. Each further one brings that closer."""
        if not self._held:
            return math.inf
        share = self._sent_bytes / max(1, self._sent_bytes + self._held_bytes)
        return self._sent_at + share * max(0.0, self._ends_at - self._sent_at)
