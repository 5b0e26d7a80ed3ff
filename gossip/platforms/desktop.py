"""Desktop integration for `gossip volunteer` on Windows and macOS: idle time, metered networks, start at login.

`gossip volunteer` trains in the background while a computer is idle. Its Linux integration is in apps/volunteer/.
"""

import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

if sys.platform == "win32":
    from gossip.platforms import windows

IOREG = ("/usr/sbin/ioreg", "-r", "-c", "IOHIDSystem", "-d", "1")
# The current user's registry key for programs that start at login. Task Manager lists them as "startup apps".
RUN_KEY = r"Software\Microsoft\Windows\CurrentVersion\Run"


def seconds_since_user_input() -> float | None:
    """Return the seconds since the last key press or mouse movement; None on Linux, or if it is unknown."""
    if sys.platform == "win32":
        return windows.seconds_since_input()
    if sys.platform != "darwin":
        return None
    try:
        output = subprocess.run(IOREG, stdin=subprocess.DEVNULL, capture_output=True, timeout=1, check=False).stdout
    except OSError, subprocess.SubprocessError:
        return None
    return min((int(ns) / 1e9 for ns in re.findall(rb'"HIDIdleTime" = (\d+)', output)), default=None)


def is_marked_metered() -> bool | None:
    """Return whether Windows counts the connection as metered; None elsewhere, or if it is unknown."""
    if sys.platform == "win32":
        return windows.is_metered()
    return None


def reload_time_zone() -> None:
    """Reload the system's time zone. Does nothing on Windows, where a process keeps its initial time zone."""
    if sys.platform != "win32":
        time.tzset()


def add_startup_app(name: str, arguments: Sequence[str]) -> None:
    """Have Windows run our Python with these arguments at each login, without a window. Raises OSError."""
    if sys.platform != "win32":
        raise OSError("only Windows has startup apps")
    import winreg

    command = subprocess.list2cmdline([Path(sys.executable).with_name("pythonw.exe"), *arguments])
    with winreg.CreateKey(winreg.HKEY_CURRENT_USER, RUN_KEY) as key:
        winreg.SetValueEx(key, name, 0, winreg.REG_SZ, command)


def remove_startup_app(name: str) -> bool:
    """Undo `add_startup_app`. Return False if there was nothing to undo. Raises OSError."""
    if sys.platform != "win32":
        raise OSError("only Windows has startup apps")
    import winreg

    with winreg.CreateKey(winreg.HKEY_CURRENT_USER, RUN_KEY) as key:
        try:
            winreg.DeleteValue(key, name)
        except FileNotFoundError:
            return False
    return True
