"""Keeps background processes running after logout, even where systemd-logind would kill them.

With KillUserProcesses=yes (logind.conf(5)), logind kills every process in a login's scope. A process survives in a
scope of the user's own systemd manager, which keeps running if the user "lingers" (loginctl(1), systemd-run(1)).

A desktop runs its programs, terminals included, as units of that manager. It stops them at the logout, and the manager
ends 10 s later unless the user lingers (UserStopDelaySec in logind.conf(5)), whatever KillUserProcesses says.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from gossip.platforms.processes import own_account
from gossip.process.errors import MachineError
from gossip.process.processes import output_of, run_checked

SETTINGS = ("KillUserProcesses", "KillOnlyUsers", "KillExcludeUsers")
OUTLIVING = ("systemd-run", "--user", "--scope", "--quiet", "--collect", "--")
OWN_GROUPS = Path("/proc/self/cgroup")


def is_in_a_login(groups: str) -> bool:
    """Return whether a process belongs to a login session, given the contents of its /proc/PID/cgroup."""
    return re.search(r"/session-[^/\n]+\.scope(/|$)", groups, re.MULTILINE) is not None


def user_unit(groups: str) -> str:
    """Return the systemd user unit of a process, or "" if it has none, given the contents of its /proc/PID/cgroup."""
    found = re.search(r"/user@\d+\.service/(?:[^/\n]+\.slice/)*([^/\n]+\.(?:scope|service))", groups)
    return found[1] if found else ""


def are_ended_at_logout(settings: str, user: str) -> bool:
    """Return whether logind kills a user's processes at logout, given the output of a bare `loginctl show-session`."""
    known = dict(line.split("=", 1) for line in settings.splitlines() if "=" in line)
    kills, only, spared = (known.get(name, "") for name in SETTINGS)
    return kills == "yes" and user not in (spared or "root").split() and (not only or user in only.split())


def words_to_outlive_the_login() -> list:
    """Return the arguments to put before a command so that it survives logout. Most hosts need none.

    Raises:
        MachineError: If this host does not let the user's processes survive.
    """
    groups, user = _groups_and_user()
    asked = [word for name in SETTINGS for word in ("--property", name)]
    if not is_in_a_login(groups) or not are_ended_at_logout(output_of("loginctl", "show-session", *asked), user):
        return []
    ends = f"when {user} logs out, it ends everything that {user} has started (KillUserProcesses=yes in logind.conf)"
    try:
        if "Linger=yes" not in output_of("loginctl", "show-user", user, "--property", "Linger").splitlines():
            run_checked("loginctl", "enable-linger", user)
    except OSError as error:
        advice = f"an administrator can change that: sudo loginctl enable-linger {user}"
        raise MachineError("logout", f"{ends}, and {user} may not change that ({error}); {advice}") from error
    try:
        run_checked(*OUTLIVING, "true")
    except OSError as error:
        advice = f"an administrator can change that: KillExcludeUsers=root {user} in logind.conf"
        raise MachineError("logout", f"{ends}, and has no systemd-run --user ({error}); {advice}") from error
    return list(OUTLIVING)


def outliving(what: str) -> list:
    """Return the arguments to put before a command so that it survives logout, or warn that it will not.

    Args:
        description: Names the process in the warning, such as "this node".
    """
    groups, user = _groups_and_user()
    if unit := user_unit(groups):
        return _outliving_the_desktop(what, unit, user)
    try:
        return words_to_outlive_the_login()
    except MachineError as error:
        _warn(what, str(error))
        return []


def _outliving_the_desktop(what: str, unit: str, user: str) -> list:
    """Return the prefix that moves a command out of the desktop's systemd unit.

    Lingering is left to the user: it would also keep all other services of a personal machine running.
    """
    words = []
    if not re.fullmatch(r"run-.*\.scope|gossip-.*\.service", unit):  # these do not end with the desktop
        try:
            run_checked(*OUTLIVING, "true")
        except OSError as error:
            _warn(what, f"it belongs to {unit}, and systemd-run --user fails ({error})")
            return []
        words = list(OUTLIVING)
    if "Linger=no" in output_of("loginctl", "show-user", user, "--property", "Linger").splitlines():
        _warn(what, "systemd ends a desktop's programs then; to keep it running: loginctl enable-linger")
    return words


def _warn(what: str, why: str) -> None:
    print(f"gossip: {what} will not go on when you log out of this machine: {why}", file=sys.stderr)


def _groups_and_user() -> tuple:
    """Return our control groups and our user's name; both "" without Linux, or for a user without a name."""
    try:
        return OWN_GROUPS.read_text(), own_account().pw_name
    except (OSError, KeyError):
        return "", ""
