"""Reads the machine's power and network state: battery, metered connection, saturated connection.

Each check reads files or calls D-Bus, and returns None if this machine does not report the answer.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import psutil

from gossip.platforms.dbus import Call, get
from gossip.platforms.desktop import is_marked_metered

NETWORK_MANAGER = "org.freedesktop.NetworkManager"
METERED = {1: True, 2: False, 3: True, 4: False}  # yes, no, and two guesses (NMMetered); 0 is unknown
# The queueing delay at which our connection counts as saturated. A node keeps its own queue at a quarter of this, so
# the rest must be other traffic.
SATURATED_DELAY_S = 0.5
# The number of consecutive reports, one a second, that must show this delay. A single late answer from a busy peer
# affects three (see queueing_delay.py).
SATURATED_REPORTS = 5


def on_battery(root: Path) -> bool | None:
    """Return whether the machine runs on battery. `root` is the folder that contains sys."""
    if sys.platform != "linux":
        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False
    folder = root / "sys/class/power_supply"
    if not folder.is_dir():
        return None
    supplies = [
        {name: _read_attribute(path / name) for name in ("type", "scope", "online", "status")}
        for path in folder.iterdir()
    ]
    system_supplies = [supply for supply in supplies if supply["scope"] != "Device"]  # ignore a mouse's battery
    if any(supply["type"] != "Battery" and supply["online"] == "1" for supply in system_supplies):
        return False
    return any(supply["type"] == "Battery" and supply["status"] == "Discharging" for supply in system_supplies)


def is_metered(call: Call) -> bool | None:
    """Return whether the connection is billed by volume, like a phone's. `call` is the system bus."""
    try:
        return METERED.get(get(call, NETWORK_MANAGER, "/org/freedesktop/NetworkManager", NETWORK_MANAGER, "Metered"))
    except OSError:
        return is_marked_metered()


def is_saturated(queue_delays_s: Sequence[float]) -> bool:
    """Return whether the latest queueing delays show that other traffic saturates our connection."""
    return len(queue_delays_s) >= SATURATED_REPORTS and min(queue_delays_s) >= SATURATED_DELAY_S


def _read_attribute(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
