"""The limits of a meeting point, and what it counts."""

from __future__ import annotations

from dataclasses import dataclass

DAY_S = 86_400.0


@dataclass(frozen=True, slots=True)
class Rate:
    """So many a second in the long run, and `burst` at once."""

    per_s: float
    burst: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """An "address" is an IPv4 address or an IPv6 /64: a home, or a school, has one."""

    connections_max: int = 10_000  # of both kinds; each waiting node has one
    connections_by_address_max: int = 512  # a class of 50 behind one router, each with 8 relayed links
    introductions_max: int = 10_000  # whose tokens are still valid
    relays_max: int = 1_000

    frames_by_connection: Rate = Rate(50, 200)
    calls_by_connection: Rate = Rate(4, 32)  # less than a callee takes, so that one caller leaves room for others
    calls_by_address: Rate = Rate(50, 500)
    calls_by_callee: Rate = Rate(10, 64)  # a whole class joins with one ticket

    greeting_s: float = 5.0  # until a new connection has said what it wants
    idle_s: float = 50.0  # three keep-alives of a waiting node; a relayed link has a heartbeat every second
    token_s: float = 20.0

    relay_bytes_per_s: float = 2_500_000.0  # of each link, in each direction: 20 mbit/s
    relay_bytes_per_day: float = 100e9  # of all links together; 0 for no relay


DEFAULTS = Limits()


@dataclass(slots=True)
class Counters:
    """The first four are about the present, the others totals since the start."""

    connections: int = 0
    waiting: int = 0
    relays: int = 0
    is_day_used_up: bool = False  # the relay's bytes for these 24 hours
    introductions: int = 0
    relayed_bytes: int = 0
    not_there: int = 0  # calls for a key that does not wait here
    over_limit: int = 0  # connections, calls and relays that a limit has refused or ended
    timed_out: int = 0
    malformed: int = 0
    oversized: int = 0
    replayed: int = 0  # proofs and tokens that are used up, expired or forged: the point cannot tell these apart


class Allowance:
    """A token bucket, full at first. Times are monotonic seconds."""

    __slots__ = ("_at", "_balance", "_rate")

    def __init__(self, rate: Rate, now: float) -> None:
        self._rate, self._balance, self._at = rate, rate.burst, now

    def take(self, now: float) -> bool:
        """Deducts one, if there is one."""
        if self._refilled(now) < 1:
            return False
        self._balance -= 1
        return True

    def spend(self, amount: float, now: float) -> float:
        """Deducts `amount` in any case. Returns the seconds until the debt is paid; 0 if there is none."""
        self._balance = self._refilled(now) - amount
        return max(0.0, -self._balance / self._rate.per_s)

    def is_full(self, now: float) -> bool:
        return self._refilled(now) >= self._rate.burst

    def _refilled(self, now: float) -> float:
        self._balance = min(self._rate.burst, self._balance + (now - self._at) * self._rate.per_s)
        self._at = now
        return self._balance
