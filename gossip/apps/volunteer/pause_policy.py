"""Decides when a volunteer has to pause, and until when."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from gossip.apps.volunteer.hours import Hours
from gossip.apps.volunteer.power_and_network import is_metered, on_battery
from gossip.apps.volunteer.presence import IDLE_AFTER_S, UserIdleMonitor
from gossip.apps.volunteer.traffic import RUNNING_MARGIN, SHUTDOWN_TRAFFIC_S, START_MARGIN, Cap, TrafficLog
from gossip.platforms.dbus import Call


class Pause(NamedTuple):
    """The reason for a pause and when it ends, as text for the user. `until` is shown after the word "until"."""

    why: str
    until: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The resource limits that the machine's owner has set."""

    only_idle: bool = False
    share: float = 1.0  # the fraction of the machine's cores to use
    traffic: Cap | None = None
    hours: Hours | None = None


class PausePolicy:
    """Checks every reason to pause, the cheapest first."""

    def __init__(
        self,
        limits: Limits,
        traffic_log: TrafficLog,
        root: Path,
        runtime: Path,
        buses: tuple[Call, Call],
        warn: Callable[[str], object],
    ) -> None:
        """Create the policy.

        Args:
            limits: The owner's limits.
            traffic_log: The traffic used so far.
            root: The folder that contains dev, proc and sys.
            runtime: The user's runtime folder, which holds the desktop's sockets.
            buses: Functions that call methods on the D-Bus system bus and session bus.
            warn: Called once for each condition that this machine cannot detect.
        """
        self._limits = limits
        self._traffic_log = traffic_log
        self._root = root
        self._system_bus = buses[0]
        self._idle_monitor = UserIdleMonitor(root, runtime, *buses)
        self._warn = warn
        self._warned_conditions = set[str]()
        self._capped_until: datetime | None = None  # the end of the period whose cap is reached

    def pause_reason(self, now: datetime, bytes_per_s: float = 0.0, *, is_running: bool = False) -> Pause | None:
        """Return the reason to pause, or None if the node may train.

        Args:
            now: The local time.
            bytes_per_s: The node's current traffic.
            is_running: Whether the training process is already running. Starting it requires more of the traffic cap to
                be left than continuing does.
        """
        return (
            self._check_hours(now)
            or self._check_traffic(now, bytes_per_s, is_running)
            or self._check_power()
            or self._check_connection()
            or self._check_user_activity(now)
        )

    def _check_hours(self, now: datetime) -> Pause | None:
        hours = self._limits.hours
        if hours is None or hours.contains(now):
            return None
        return Pause("the time is not within --hours", f"{hours.begin:%H:%M}")

    def _check_traffic(self, now: datetime, bytes_per_s: float, is_running: bool) -> Pause | None:
        cap = self._limits.traffic
        if cap is None:
            return None
        reserve_bytes = max(
            bytes_per_s * SHUTDOWN_TRAFFIC_S, cap.bytes * (RUNNING_MARGIN if is_running else START_MARGIN)
        )
        period_end = cap.next_period_start(now.date())
        if self._traffic_log.usage(cap.period, now.date()).total + reserve_bytes >= cap.bytes:
            self._capped_until = period_end
        # Compare with != rather than <, so that the pause also ends if the clock is set back to an earlier period.
        if self._capped_until != period_end:
            return None
        return Pause(f"the traffic cap for the {cap.period} is reached", f"{period_end:%d %B}")

    def _check_power(self) -> Pause | None:
        is_on_battery = on_battery(self._root)
        if is_on_battery is None:
            self._warn_undetectable("whether it runs on battery", "stop gossip yourself when you unplug it")
        return Pause("this machine is on battery", "you plug it in") if is_on_battery else None

    def _check_connection(self) -> Pause | None:
        metered = is_metered(self._system_bus)
        if metered is None and self._limits.traffic is None:
            self._warn_undetectable("whether its connection is metered", "set a cap with --traffic 5GB/month")
        return Pause("this connection is metered", "an unmetered one is available") if metered else None

    def _check_user_activity(self, now: datetime) -> Pause | None:
        if not self._limits.only_idle:
            return None
        idle_s = self._idle_monitor.idle_seconds(now.timestamp())
        if not self._idle_monitor.detects_desktop_input:
            self._warn_undetectable("when somebody uses its keyboard and mouse", "only terminals count as use")
        if idle_s is None or idle_s >= IDLE_AFTER_S:
            return None
        return Pause("you are using this machine", f"it has been idle for {IDLE_AFTER_S / 60:.0f} minutes")

    def _warn_undetectable(self, condition: str, advice: str) -> None:
        if condition not in self._warned_conditions:
            self._warned_conditions.add(condition)
            self._warn(f"this machine does not report {condition}: {advice}")
