"""Schedules the shutdown of rented machines at clouds that can only do so after a machine has been created.

Creating and scheduling run in one shell process, which continues even if `gossip deploy up` is killed. A marker file
records each scheduled shutdown. If a later command finds a machine without a marker, it schedules the shutdown then.
That happens if the shell was killed too, if the markers were lost, or if an earlier version of gossip rented the
machine.
"""

import shlex
import time
from collections.abc import Mapping
from pathlib import Path

from gossip.deploy.clouds import Cloud, build_command
from gossip.deploy.rented.cloud_cli import run

# A shutdown is scheduled at least this far ahead. The cloud accepts only a time of day, so a time that had just passed
# would take effect a day late.
SHUTDOWN_LEAD_S = 1_800.0


class ShutdownTimers:
    """Records which machines have a shutdown time, with one empty file each so that commands can run concurrently."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "ends"  # holds the marker files, which are named after the machines

    def has(self, name: str) -> bool:
        return (self._folder / name).exists()

    def forget(self, name: str) -> None:
        """Remove a stale marker, before a new machine with this name is ordered."""
        self._folder.mkdir(exist_ok=True)
        (self._folder / name).unlink(missing_ok=True)

    def schedule(self, cloud: Cloud, values: Mapping[str, str]) -> None:
        """Schedule the shutdown of the machine `values["name"]` for the time `values["end"]`. Raises HostError."""
        run(cloud, cloud.schedule_shutdown, values)
        self._folder.mkdir(exist_ok=True)
        (self._folder / values["name"]).touch()

    def schedule_command(self, cloud: Cloud, values: Mapping[str, str]) -> str:
        """Return a shell command that tries three times to schedule the shutdown, or "" if the cloud needs none."""
        if not cloud.schedule_shutdown:
            return ""
        schedule_argv = build_command(cloud, cloud.schedule_shutdown, values)
        marker_argv = ["touch", str(self._folder / values["name"])]
        attempt = f"{shlex.join(schedule_argv)} && {shlex.join(marker_argv)}"
        return f"for _ in 1 2 3; do {attempt} && exit; sleep 1; done; exit 1"


def time_of_day(expires_at: float, now: float) -> str:
    """Return the UTC shutdown time, as HHMM, of a rental that ends at `expires_at`. Arguments are Unix seconds."""
    return time.strftime("%H%M", time.gmtime(max(expires_at, now + SHUTDOWN_LEAD_S)))
