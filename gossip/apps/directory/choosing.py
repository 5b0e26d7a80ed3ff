"""Chooses the run that one more machine helps most."""

from __future__ import annotations

import math
from collections.abc import Iterable
from operator import attrgetter

from gossip.apps.directory.entry import Entry

HOURS = 24.0  # for which a machine is assumed to help, unless it says otherwise


def best(
    entries: Iterable[Entry],
    now: float,
    memory_bytes: float = math.inf,
    disk_bytes: float = math.inf,
    hours: float = HOURS,
) -> Entry | None:
    """The run that this machine's help shortens most; None if it can help none.

    Leaves out runs that need more memory or disk space, or data of one's own. Of equals, the latest entry wins.
    """
    found, most = None, 0.0
    for entry in sorted(entries, key=attrgetter("members")):
        if hours < most * entry.members:  # larger runs cannot gain more
            break
        if (
            entry.memory_bytes <= memory_bytes
            and entry.disk_bytes <= disk_bytes
            and not entry.needs_own_data
            and entry.expires > now
        ):
            saved = hours_saved(entry, now, hours)
            if saved > most or (found is not None and saved == most and entry.made > found.made):
                found, most = entry, saved
    return found


def hours_saved(entry: Entry, now: float, hours: float) -> float:
    """By how much earlier a run ends if a machine like its members' helps for so many hours.

    With n members and T hours to go, n T hours of work are left. The newcomer does its hours of it, but at most an
    equal share, n T / (n + 1). Each of the n members is spared an n-th of that.
    """
    members = entry.members or 1
    if entry.until is None:
        return hours / members
    return min(hours / members, max(0.0, entry.until - now) / 3600 / (members + 1))
