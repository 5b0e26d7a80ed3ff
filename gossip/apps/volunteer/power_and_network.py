"""Reads the machine's power and network state: battery, metered connection, saturated connection.

Each question is one function, which reads files or calls a bus. None means that this machine cannot tell.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import psutil

from gossip.apps.volunteer.dbus import Call, get
from gossip.platforms.desktop import is_marked_metered

NETWORK_MANAGER = "org.freedesktop.NetworkManager"
METERED = {1: True, 2: False, 3: True, 4: False}  # yes, no, and two guesses (NMMetered); 0 is unknown
# Queueing delay of our own connection. A node keeps its own queue at a quarter of this, so the rest is other traffic.
FULL_S = 0.5
# Reports in a row, one a second. One late answer of a busy peer shows in three (VOTES_S in queueing_delay.py).
FULL_REPORTS = 5


def on_battery(root: Path) -> bool | None:
    """Whether the machine runs on its battery. root: where sys is mounted."""
    if sys.platform != "linux":
        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False
    folder = root / "sys/class/power_supply"
    if not folder.is_dir():
        return None
    supplies = [
        {name: _word(path / name) for name in ("type", "scope", "online", "status")} for path in folder.iterdir()
    ]
    own = [supply for supply in supplies if supply["scope"] != "Device"]  # ignore a mouse's battery
    if any(supply["type"] != "Battery" and supply["online"] == "1" for supply in own):
        return False
    return any(supply["type"] == "Battery" and supply["status"] == "Discharging" for supply in own)


def is_metered(call: Call) -> bool | None:
    """Whether the connection costs by the byte, such as a phone's. call: the system's bus."""
    try:
        return METERED.get(get(call, NETWORK_MANAGER, "/org/freedesktop/NetworkManager", NETWORK_MANAGER, "Metered"))
    except OSError:
        return is_marked_metered()


def is_full(queues_s: Sequence[float]) -> bool:
    """Whether other traffic saturates our connection. queues_s: queueing delay in the last FULL_REPORTS reports."""
    return len(queues_s) >= FULL_REPORTS and min(queues_s) >= FULL_S


def _word(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
