"""Resource limits and statistics of a meeting point.

Nodes behind NAT register at a meeting point. A call is one node's request to connect to a registered node. The server
answers with an introduction, which gives each side the other's address and a one-time token for the relay.
"""

from dataclasses import dataclass

DAY_S = 86_400.0


@dataclass(frozen=True, slots=True)
class Rate:
    """A rate limit: `per_s` per second on average, and up to `burst` at once."""

    per_s: float
    burst: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits that a meeting point enforces.

    An "address" is an IPv4 address or an IPv6 /64, which a whole home or school may share.
    """

    connections_max: int = 10_000  # control and relay connections; each registered node has one
    connections_by_address_max: int = 512  # enough for 50 students behind one router, each with 8 relayed links
    introductions_max: int = 10_000  # introductions whose tokens are still valid
    relays_max: int = 1_000

    # Rate limits. `X_by_Y` limits the rate of X for each Y separately.
    frames_by_connection: Rate = Rate(per_s=50, burst=200)
    # This limit is below `calls_by_callee`, so that one caller cannot lock out others.
    calls_by_connection: Rate = Rate(per_s=4, burst=32)
    calls_by_address: Rate = Rate(per_s=50, burst=500)
    calls_by_callee: Rate = Rate(per_s=10, burst=64)  # a whole classroom may join with the same ticket

    greeting_s: float = 5.0  # timeout for the first frame of a new connection
    # The idle timeout, which spans three keep-alive intervals of a control connection. A healthy relayed link never
    # reaches it, because it carries a heartbeat every second.
    idle_s: float = 50.0
    token_s: float = 20.0  # lifetime of a relay token

    relay_bytes_per_s: float = 2_500_000.0  # limit for each relayed link, in each direction: 20 Mbit/s
    relay_bytes_per_day: float = 100e9  # limit for all relayed links together; 0 disables the relay


DEFAULTS = Limits()


@dataclass(slots=True)
class Counters:
    """A meeting point's statistics. The first four fields are current values, the others totals since the start."""

    connections: int = 0
    waiting: int = 0  # registered nodes
    relays: int = 0
    is_day_used_up: bool = False  # whether the relay's daily byte budget is exhausted
    introductions: int = 0
    relayed_bytes: int = 0
    not_there: int = 0  # calls for a key that is not registered
    over_limit: int = 0  # connections, calls and relays that a limit has refused or ended
    timed_out: int = 0
    malformed: int = 0
    oversized: int = 0
    replayed: int = 0  # key proofs and tokens that were reused, expired or forged; the server cannot tell which


class RateLimiter:
    """A token bucket, full at first. Times are monotonic seconds."""

    __slots__ = ("_balance", "_rate", "_refilled_at")

    def __init__(self, rate: Rate, now: float) -> None:
        self._rate = rate
        self._balance = rate.burst
        self._refilled_at = now

    def take(self, now: float) -> bool:
        """Take one token if one is available, and return whether it was."""
        if self._refill(now) < 1:
            return False
        self._balance -= 1
        return True

    def spend(self, amount: float, now: float) -> float:
        """Take `amount` tokens, even if that overdraws the bucket.

        Return the seconds until the balance is no longer negative, or 0 if the bucket is not overdrawn.
        """
        self._balance = self._refill(now) - amount
        return max(0.0, -self._balance / self._rate.per_s)

    def is_full(self, now: float) -> bool:
        return self._refill(now) >= self._rate.burst

    def _refill(self, now: float) -> float:
        self._balance = min(self._rate.burst, self._balance + (now - self._refilled_at) * self._rate.per_s)
        self._refilled_at = now
        return self._balance
