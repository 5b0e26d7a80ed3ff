"""When a guest has to make way, and until when."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from gossip.apps.volunteer.dbus import Call
from gossip.apps.volunteer.hours import Hours
from gossip.apps.volunteer.power_and_network import is_metered, on_battery
from gossip.apps.volunteer.presence import IDLE_AFTER_S, Presence
from gossip.apps.volunteer.traffic import BEGIN, SPARE, STOP_S, Book, Cap


class Rest(NamedTuple):
    """Why nothing is trained, and until when, in words for a person."""

    why: str
    until: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """What the machine's owner allows."""

    only_idle: bool = False
    share: float = 1.0  # of the machine's cores
    traffic: Cap | None = None
    hours: Hours | None = None


class Manners:
    """Asks all that may speak against a guest, the cheapest first."""

    def __init__(
        self,
        wishes: Wishes,
        book: Book,
        root: Path,
        runtime: Path,
        buses: tuple[Call, Call],
        say: Callable[[str], object],
    ) -> None:
        """root: where dev, proc and sys are mounted. runtime: the user's folder of sockets. buses: system, session.

        say: is told once of each thing that cannot be known here.
        """
        self._wishes, self._book, self._root = wishes, book, root
        self._system = buses[0]
        self._presence = Presence(root, runtime, *buses)
        self._say, self._said = say, set[str]()
        self._spent_until = datetime.min

    def why_rest(self, now: datetime, per_s: float = 0.0, *, works: bool = False) -> Rest | None:
        """None: go ahead. now: local time. per_s: bytes that pass in a second. works: whether a guest is at work."""
        return (
            self._by_hours(now)
            or self._by_traffic(now, per_s, works)
            or self._by_power()
            or self._by_line()
            or self._by_use(now)
        )

    def _by_hours(self, now: datetime) -> Rest | None:
        hours = self._wishes.hours
        if hours is None or hours.holds(now):
            return None
        return Rest("these are not its hours", f"{hours.next_begin(now):%H:%M}")

    def _by_traffic(self, now: datetime, per_s: float, works: bool) -> Rest | None:
        cap = self._wishes.traffic
        if cap is None:
            return None
        ahead = max(per_s * STOP_S, cap.bytes * (SPARE if works else BEGIN))
        if now >= self._spent_until and self._book.of(cap.period, now.date()).both + ahead >= cap.bytes:
            self._spent_until = cap.next_begin(now.date())
        if now >= self._spent_until:
            return None
        return Rest(f"the traffic that you allow for a {cap.period} is used up", f"{self._spent_until:%d %B}")

    def _by_power(self) -> Rest | None:
        is_on_battery = on_battery(self._root)
        if is_on_battery is None:
            self._cannot_know("whether it runs on battery", "stop gossip yourself when you unplug it")
        return Rest("this machine runs on its battery", "you plug it in") if is_on_battery else None

    def _by_line(self) -> Rest | None:
        is_costly = is_metered(self._system)
        if is_costly is None and self._wishes.traffic is None:
            self._cannot_know("whether its connection is metered", "limit what may pass with --traffic 5GB/month")
        return Rest("this connection is metered", "there is another one") if is_costly else None

    def _by_use(self, now: datetime) -> Rest | None:
        if not self._wishes.only_idle:
            return None
        since_s = self._presence.since_input(now.timestamp())
        if not self._presence.sees_desktop:
            self._cannot_know("when somebody uses its keyboard and mouse", "only terminals count as use")
        if since_s is None or since_s >= IDLE_AFTER_S:
            return None
        return Rest("you are using this machine", f"nobody has for {IDLE_AFTER_S / 60:.0f} minutes")

    def _cannot_know(self, what: str, advice: str) -> None:
        if what not in self._said:
            self._said.add(what)
            self._say(f"this machine does not tell {what}: {advice}")
