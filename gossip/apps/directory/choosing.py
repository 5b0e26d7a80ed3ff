"""Chooses the publicly listed training run that would gain most from one more machine."""

import math
from collections.abc import Iterable
from operator import attrgetter

from gossip.apps.directory.entry import Entry

DEFAULT_HELP_HOURS = 24.0  # how long a machine is assumed to help by default


def best_run_to_help(
    entries: Iterable[Entry],
    now: float,
    memory_bytes: float = math.inf,
    disk_bytes: float = math.inf,
    hours: float = DEFAULT_HELP_HOURS,
) -> Entry | None:
    """Return the run that this machine would shorten most, or None if it cannot help any.

    Runs that need more resources, or that require members to bring data, are skipped. Ties go to the newest entry.

    Args:
        entries: The candidate runs.
        now: The Unix time.
        memory_bytes: The memory that the machine offers.
        disk_bytes: The disk space that it offers.
        hours: How long it will help.
    """
    best_entry = None
    best_saving = 0.0
    for entry in sorted(entries, key=attrgetter("members")):
        # Helping shortens a run by at most hours / members. The runs are sorted by members, so once this bound is below
        # the best saving, no later run can beat it.
        if hours < best_saving * entry.members:
            break
        if (
            entry.memory_bytes <= memory_bytes
            and entry.disk_bytes <= disk_bytes
            and not entry.needs_own_data
            and entry.expires > now
        ):
            saving = hours_saved(entry, now, hours)
            if saving > best_saving or (
                best_entry is not None and saving == best_saving and entry.made > best_entry.made
            ):
                best_entry = entry
                best_saving = saving
    return best_entry


def hours_saved(entry: Entry, now: float, hours: float) -> float:
    """Return how many hours earlier the run ends if one more typical machine helps for `hours`.

    With n members and T hours to go, n * T machine-hours of work remain. The new machine contributes `hours` of work,
    but at most an equal share, n * T / (n + 1). The n existing members divide the saved work among them, so the run
    ends earlier by the new machine's contribution divided by n.
    """
    members = entry.members or 1
    if entry.until is None:  # the run's end time is unknown
        return hours / members
    return min(hours / members, max(0.0, entry.until - now) / 3600 / (members + 1))
