"""Detects WSL and Docker setups in which a virtual NAT inside the computer keeps peers from reaching this node."""

import platform
import subprocess
from pathlib import Path

from gossip.swarm.net.interfaces import outgoing_address

CONTAINER_MARKER_FILES = (Path("/.dockerenv"), Path("/run/.containerenv"))
# The default addresses of slirp4netns (rootless containers) and of Docker Desktop's virtual machine.
_CONTAINER_IP_PREFIXES = ("10.0.2.100", "192.168.65.")


def virtual_network() -> str:
    """Describe the virtual network that hides this machine, and the remedy. Return "" on an ordinary machine.

    The text is a clause for use inside a longer message.
    """
    if any(mark.exists() for mark in CONTAINER_MARKER_FILES):
        if outgoing_address().startswith(_CONTAINER_IP_PREFIXES):
            return (
                "this container is in the private network of rootless Docker, Podman or Docker Desktop, which other "
                "computers reach only through forwarded ports (run gossip outside it)"
            )
    # Only WSL 2 has this kernel name. WSL 1 uses the network of Windows directly, so it has no virtual NAT.
    elif "microsoft-standard" in platform.release() and _wsl_mode() == "nat":
        return (
            "WSL is behind a NAT inside Windows, so not even the local network reaches it (set networkingMode=mirrored "
            "under [wsl2] in .wslconfig, and allow the port in the Hyper-V firewall)"
        )
    return ""


def _wsl_mode() -> str:
    """Return WSL's networking mode. Versions without wslinfo always use NAT."""
    try:
        return subprocess.check_output(["wslinfo", "--networking-mode"], text=True, timeout=2).strip()
    except OSError, subprocess.SubprocessError:
        return "nat"
