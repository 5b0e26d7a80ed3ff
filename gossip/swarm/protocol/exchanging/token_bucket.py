"""The upload cap: a token bucket over all bytes that this node sends.

The bucket only reports how much may be sent, and pacing.py decides what to send. congestion.py handles connections that
are slow but have no configured cap. A negative balance is called a *debt*.
"""

import math

from gossip.swarm.protocol.exchanging.config import DEFAULTS, CongestionConfig

# Estimated bytes that the header, encryption (CURVE) and framing add to a payload. Once a second, the estimate is
# corrected with the exact total from the traffic counter (net/ledger.py).
PAYLOAD_OVERHEAD_BYTES = 150
# Control messages are charged at no more than this share of the cap. If they could take all of a very low cap, the node
# would never exchange again, and could not finish the final mean.
CONTROL_SHARE_MAX = 0.75


class TokenBucket:
    """Counts the bytes that may still be sent. Control messages and replies are sent even if they cause a debt."""

    def __init__(self, bytes_per_s: float, config: CongestionConfig = DEFAULTS.congestion) -> None:
        """Creates an empty bucket that refills at `bytes_per_s`. Pass math.inf for no cap."""
        self.bytes_per_s = bytes_per_s
        self._config = config
        self.depth_s = config.bucket_s  # the capacity, and also the tolerated debt, in seconds of sending at the cap
        self._refill_bytes_per_s = bytes_per_s
        self._balance = 0.0
        self._updated_at: float | None = None  # when `_balance` was last updated
        self._last_total_bytes: int | None = None  # total bytes sent, as last passed to `on_traffic`
        self._corrected_at = 0.0
        self._uncharged_bytes = 0.0  # of control messages
        self._estimated_bytes_since_correction = 0  # bytes deducted since the last call of `on_traffic`

    @property
    def has_cap(self) -> bool:
        return self.bytes_per_s < math.inf

    def allow_bursts(self, every_s: float) -> None:
        """Enlarges the bucket for a node that sends only once in `every_s` seconds.

        The refill rate is lowered, so that the larger bursts still stay within the cap on average.
        """
        config = self._config
        self.depth_s = max(config.bucket_s, min(config.bucket_max_s, every_s))
        # In `memory_s` seconds, the node may send the refill, a full bucket and an equal debt. Keep that sum constant.
        share = (config.memory_s + 2 * config.bucket_s) / (config.memory_s + 2 * self.depth_s)
        self._refill_bytes_per_s = share * self.bytes_per_s

    def balance(self, now: float) -> float:
        """Returns how many bytes may be sent now; negative for a debt."""
        if not self.has_cap:
            return math.inf
        if self._updated_at is not None:
            capacity = self.depth_s * self._refill_bytes_per_s
            self._balance = min(capacity, self._balance + (now - self._updated_at) * self._refill_bytes_per_s)
        self._updated_at = now
        return self._balance

    def time_when_available(self, now: float, required_bytes: float = 0.0) -> float:
        """Returns when the bucket will hold `required_bytes` bytes, if nothing else is sent."""
        balance = self.balance(now) - required_bytes
        return now if balance >= 0 else now - balance / self._refill_bytes_per_s

    def is_in_debt(self, now: float, *, beyond_capacity: bool = True) -> bool:
        """Return whether the balance is negative, or with `beyond_capacity` whether the debt exceeds the capacity."""
        return self.has_cap and self.balance(now) < (
            -self.depth_s * self._refill_bytes_per_s if beyond_capacity else 0.0
        )

    def spend(self, body_bytes: int, now: float) -> None:
        """Deducts a payload that is being sent."""
        if self.has_cap:
            size = body_bytes + PAYLOAD_OVERHEAD_BYTES
            self._balance = self.balance(now) - size
            self._estimated_bytes_since_correction += size

    def on_traffic(self, bytes_sent: int, now: float) -> None:
        """Corrects the balance with the exact total, which includes control messages, handshakes and heartbeats.

        The first call only records a baseline, because the total includes bytes that were sent before a restart.
        """
        if self.has_cap and self._last_total_bytes is not None:
            debt_max = self._config.memory_s * self.bytes_per_s
            due = self._uncharged_bytes + bytes_sent - self._last_total_bytes - self._estimated_bytes_since_correction
            charged = min(due, CONTROL_SHARE_MAX * self._refill_bytes_per_s * (now - self._corrected_at))
            self._uncharged_bytes = min(due - charged, debt_max)
            self._balance = max(self.balance(now) - charged, -debt_max)
        self._corrected_at = now
        self._last_total_bytes = bytes_sent
        self._estimated_bytes_since_correction = 0
