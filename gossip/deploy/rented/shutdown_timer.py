"""Sees to it that every machine ends, also at a cloud that takes this order only for a machine that is there.

Both orders are then one process, which goes on though `up` is killed. Which machines have their end is noted; any other
that the cloud lists is given one: that process was killed, too, the notes are lost, or an earlier version of gossip
rented the machine.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping
from pathlib import Path

from gossip.deploy.clouds import Cloud, words
from gossip.deploy.rented.program import run

DAILY_AHEAD_S = 1_800.0  # an end that is a time of day: one that is over before it is ordered comes a day late


class Ends:
    """The notes of one deployment: an empty file for each machine, so that two commands may write at once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "ends"

    def has(self, name: str) -> bool:
        return (self._folder / name).exists()

    def forget(self, name: str) -> None:
        """Before a machine of this name is ordered."""
        self._folder.mkdir(exist_ok=True)
        (self._folder / name).unlink(missing_ok=True)

    def order(self, cloud: Cloud, values: Mapping[str, str]) -> None:
        """Have a machine end at {end}. Raises HostError."""
        run(cloud, cloud.limit, values)
        self._folder.mkdir(exist_ok=True)
        (self._folder / values["name"]).touch()

    def ordering(self, cloud: Cloud, values: Mapping[str, str]) -> str:
        """The same for a shell, with three tries; "" where a machine is ordered with its end."""
        if not cloud.limit:
            return ""
        limit, note = words(cloud, cloud.limit, values), ["touch", str(self._folder / values["name"])]
        return f"for _ in 1 2 3; do {shlex.join(limit)} && {shlex.join(note)} && exit; sleep 1; done; exit 1"


def time_of_day(over_at: float, now: float) -> str:
    """When a machine ends whose hours are over at `over_at`, as {end}. Both in unix seconds."""
    return time.strftime("%H%M", time.gmtime(max(over_at, now + DAILY_AHEAD_S)))
