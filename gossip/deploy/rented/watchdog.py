"""Runs as root on a rented machine: stops its nodes before preemption, and powers it off when idle or expired.

The first-boot script (first_boot.py) installs this file before gossip is installed, so it uses only the standard
library. The settings come from a JSON file with these keys:

    folder       where the nodes of this machine have their working folders
    ends_at      when the rental expires, in Unix seconds
    idle_s       also power off after this many seconds without a node; 0 for never
    powers_off   whether to power off; otherwise only the nodes are stopped, and the cloud shuts the machine down
    notice       where the cloud announces preemption: url, pattern, header, token_url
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
STOP_TIMEOUT_S = 15.0  # time for nodes to save; Google and Azure give 30 s of notice
STOP_BEFORE_EXPIRY_S = 60.0  # nodes are stopped this long before the rental expires


def nodes(folder: str) -> list[int]:
    """Return the process ids of the nodes whose working directory is inside this folder."""
    pids = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_node = b"\0gossip\0node\0" in (path / "cmdline").read_bytes()
            if is_node and (path / "cwd").readlink().is_relative_to(folder):
                pids.append(int(path.name))
    return pids


def stop_nodes(folder: str) -> None:
    """Ask all nodes to write a checkpoint and leave the swarm, and wait at most `STOP_TIMEOUT_S` for them."""
    for pid in nodes(folder):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    deadline = time.perf_counter() + STOP_TIMEOUT_S
    while nodes(folder) and time.perf_counter() < deadline:
        time.sleep(0.2)


def is_preempted(notice: dict) -> bool:
    """Return whether the cloud has announced the preemption of this machine."""
    headers = dict([notice["header"]]) if notice["header"][0] else {}  # "header" is (name, value), or two empty strings
    # Bypass HTTP proxies: through a proxy, the metadata service would describe the proxy's machine.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        if notice["token_url"]:
            token_lifetime_header = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
            request = urllib.request.Request(notice["token_url"], method="PUT", headers=token_lifetime_header)
            with opener.open(request, timeout=2) as response:
                headers["X-aws-ec2-metadata-token"] = response.read().decode()
        with opener.open(urllib.request.Request(notice["url"], headers=headers), timeout=2) as response:
            return re.search(notice["pattern"], response.read().decode(errors="replace")) is not None
    except (OSError, ValueError):  # 404 means that nothing is announced
        return False


def watch(settings: dict, power_off: Callable[[], object]) -> None:
    """Poll for preemption, expiry and idleness. Return after calling `power_off`."""
    last_busy_at = time.perf_counter()
    while True:
        running = nodes(settings["folder"])
        if running:
            last_busy_at = time.perf_counter()
        is_expired = time.time() > settings["ends_at"] - STOP_BEFORE_EXPIRY_S
        if running and (is_expired or is_preempted(settings["notice"])):
            stop_nodes(settings["folder"])
        is_idle = 0 < settings["idle_s"] < time.perf_counter() - last_busy_at
        if settings["powers_off"] and (is_expired or is_idle):
            power_off()
            return
        time.sleep(POLL_EVERY_S)


def power_off() -> None:
    """Power off, retrying while systemd refuses because it is busy or a program inhibits shutdown."""
    while subprocess.run(["systemctl", "poweroff"], check=False).returncode:
        time.sleep(POLL_EVERY_S)


if __name__ == "__main__":
    watch(json.loads(Path(sys.argv[1]).read_text()), power_off)
