"""Runs on a rented machine, as root: lets its nodes save when it is taken away, and ends it when nobody needs it.

It is sent with the machine's first start (first_boot.py), before gossip is there, so it uses the standard library only.
Its settings are a file with JSON:

    folder       where the nodes of this machine have their working folders
    ends_at      when the machine's hours are over, in seconds since 1970
    idle_s       it also ends after so many seconds without a node; 0: never
    powers_off   whether it ends by powering off; otherwise its cloud ends it, and only its nodes are told
    notice       where the cloud says that it takes the machine away: url, pattern, header, token_url
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

POLL_EVERY_S = 5.0
GOODBYE_S = 15.0  # Google and Azure give 30 s from the notice on
EARLY_S = 60.0  # nodes are told so long before the hours are over


def nodes(folder: str) -> list[int]:
    """The process ids of the nodes that work below this folder."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_node = b"\0gossip\0node\0" in (path / "cmdline").read_bytes()
            if is_node and (path / "cwd").readlink().is_relative_to(folder):
                found.append(int(path.name))
    return found


def say_goodbye(folder: str) -> None:
    """Ask all nodes to leave: each writes a checkpoint and tells its peers. Waits for that, GOODBYE_S at most."""
    for pid in nodes(folder):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    until = time.perf_counter() + GOODBYE_S
    while nodes(folder) and time.perf_counter() < until:
        time.sleep(0.2)


def is_taken_away(notice: dict) -> bool:
    """Whether the cloud has announced that it takes this machine away."""
    headers = dict([notice["header"]]) if notice["header"][0] else {}
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # a proxy would ask about its own machine
    try:
        if notice["token_url"]:
            lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
            asked = urllib.request.Request(notice["token_url"], method="PUT", headers=lifetime)
            with direct.open(asked, timeout=2) as answer:
                headers["X-aws-ec2-metadata-token"] = answer.read().decode()
        with direct.open(urllib.request.Request(notice["url"], headers=headers), timeout=2) as answer:
            return re.search(notice["pattern"], answer.read().decode(errors="replace")) is not None
    except (OSError, ValueError):  # 404 means that nothing is announced
        return False


def watch(settings: dict, power_off: Callable[[], object]) -> None:
    """Returns once the machine is told to end."""
    busy_at = time.perf_counter()
    while True:
        running = nodes(settings["folder"])
        if running:
            busy_at = time.perf_counter()
        is_over = time.time() > settings["ends_at"] - EARLY_S
        if running and (is_over or is_taken_away(settings["notice"])):
            say_goodbye(settings["folder"])
        is_idle = 0 < settings["idle_s"] < time.perf_counter() - busy_at
        if settings["powers_off"] and (is_over or is_idle):
            power_off()
            return
        time.sleep(POLL_EVERY_S)


def power_off() -> None:
    """Ask systemd until it accepts: it refuses while it is busy, or while a program holds the machine up."""
    while subprocess.run(["systemctl", "poweroff"], check=False).returncode:
        time.sleep(POLL_EVERY_S)


if __name__ == "__main__":
    watch(json.loads(Path(sys.argv[1]).read_text()), power_off)
