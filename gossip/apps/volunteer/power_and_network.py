"""Reads the machine's power and network state: battery, metered connection, saturated connection.

Each check reads files or calls D-Bus, and returns None if this machine does not report the answer.
"""

import sys
from collections.abc import Sequence
from pathlib import Path

import psutil

from gossip.platforms.dbus import Call, get
from gossip.platforms.desktop import is_marked_metered

NETWORK_MANAGER = "org.freedesktop.NetworkManager"
# Maps NetworkManager's NMMetered values: 1 = yes, 2 = no, 3 = guessed yes, 4 = guessed no. 0 means unknown.
METERED = {1: True, 2: False, 3: True, 4: False}
# The queueing delay at which the internet connection counts as saturated. The training process limits the delay that it
# causes to a quarter of this value, so the rest must come from other traffic.
SATURATED_DELAY_S = 0.5
# The number of consecutive status reports (one per second) that must show this delay. It must exceed three, because a
# single late reply from a busy peer raises the delay in three reports (see queueing_delay.py).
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
    """Return whether the connection is billed by volume, like mobile data. `call` queries the D-Bus system bus."""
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
