"""Finds the default gateway, classifies interfaces, and hides socket differences between operating systems."""

import contextlib
import errno
import ipaddress
import os
import re
import socket
import struct
import subprocess
import sys
from pathlib import Path

if sys.platform == "win32":
    from gossip.platforms import windows

# Name prefixes of the interfaces that lead only to containers and virtual machines on this machine.
HOST_ONLY_INTERFACES = (
    *("docker", "br-", "virbr", "lxc", "cni", "veth"),
    *("vEthernet (WSL", "vEthernet (Default Switch", "VirtualBox Host-Only", "VMware Network Adapter"),
)
TUNNEL_INTERFACES = re.compile(r"^(tun|tap|wg|zt)|vpn|wireguard|nordlynx|mullvad", re.IGNORECASE)
IPV6_TABLE = Path("/proc/net/if_inet6")
# The SO_LINGER value with which closing a socket sends a TCP reset.
NO_LINGER = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
_SOCKET_ERRORS = {
    errno.EADDRINUSE: "Address already in use",
    errno.EADDRNOTAVAIL: "Cannot assign requested address",
    errno.ECONNREFUSED: "Connection refused",
    errno.ECONNRESET: "Connection reset by peer",
    errno.EHOSTUNREACH: "No route to host",
    errno.ETIMEDOUT: "Connection timed out",
}
_UP_WITH_GATEWAY = 0x3  # RTF_UP | RTF_GATEWAY
_BYTES_RECEIVED_OFFSET = 128  # offset of tcpi_bytes_received, 8 bytes, in Linux's struct tcp_info


def unix_socket() -> socket.socket:
    """Create a Unix domain socket. Raises OSError on Windows."""
    if sys.platform == "win32":
        raise OSError(errno.EAFNOSUPPORT, "Python has no Unix sockets on Windows")
    return socket.socket(socket.AF_UNIX)


def share_port(sock: socket.socket) -> None:
    """Let a socket bind a port that this process's other sockets also use."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if sys.platform != "win32":
        with contextlib.suppress(OSError):  # BSD and macOS also need SO_REUSEPORT
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def end_zmq_connection(sock: socket.socket) -> None:
    """End a connection that libzmq owns. Raises OSError.

    On Windows, libzmq 4.3.5 aborts the process when it uses a socket that was shut down (WSAESHUTDOWN, tcp.cpp). So on
    Windows we instead send the header of an impossibly large frame, which makes the peer's libzmq close the connection.
    A peer that does not run libzmq may keep it open.
    """
    if sys.platform == "win32":
        sock.send(b"\xff" * 9)
    else:
        sock.shutdown(socket.SHUT_RDWR)


def socket_error_text(number: int) -> str:
    """Return the message for an error number, like `os.strerror`, but also for Windows socket errors."""
    if number in _SOCKET_ERRORS:
        return _SOCKET_ERRORS[number]
    # Windows socket errors are numbered from 10,000, and `os.strerror` has no text for them.
    return errno.errorcode.get(number, "Unknown error") if number >= 10_000 else os.strerror(number)


def bytes_received(sock: socket.socket) -> int:
    """Return the bytes that the kernel has received over a TCP connection; 0 except on Linux. Raises OSError."""
    if sys.platform != "linux":
        return 0
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED_OFFSET + 8)
    return int.from_bytes(info[_BYTES_RECEIVED_OFFSET:], sys.byteorder)


def ipv6_flags() -> dict[ipaddress.IPv4Address | ipaddress.IPv6Address, int]:
    """Return the IFA_F_* flags of each IPv6 address. The result is empty except on Linux."""
    with contextlib.suppress(OSError):
        rows = map(str.split, IPV6_TABLE.read_text(errors="replace").splitlines())
        # Each row holds the address, interface index, prefix length, scope and flags, in hexadecimal.
        return {ipaddress.IPv6Address(int(row[0], 16)): int(row[4], 16) for row in rows}
    return {}


def gateway_address() -> str:
    """Return the next hop of the default IPv4 route, or "". Raises OSError and subprocess.TimeoutExpired."""
    if sys.platform == "win32":
        return windows.next_hop("192.0.2.1")  # reserved for documentation, so only the default route leads there
    if sys.platform == "linux":
        return gateway_in_linux_table(Path("/proc/net/route").read_text())
    command = ["/sbin/route", "-n", "get", "-inet", "default"]
    return gateway_in_bsd_route(subprocess.run(command, capture_output=True, text=True, timeout=2).stdout)


def gateway_in_linux_table(table: str) -> str:
    """Return the gateway of the default route with the lowest metric in /proc/net/route, or ""."""
    routes = [
        (int(metric), gateway)
        for _, destination, gateway, flags, _, _, metric, mask, *_ in map(str.split, table.splitlines()[1:])
        if destination == mask == "00000000" and int(flags, 16) & _UP_WITH_GATEWAY == _UP_WITH_GATEWAY
    ]
    if not routes:
        return ""
    _, gateway = min(routes, key=lambda route: route[0])
    return socket.inet_ntoa(struct.pack("=I", int(gateway, 16)))  # printed in the machine's byte order


def gateway_in_bsd_route(output: str) -> str:
    """Return the gateway in the output of `route -n get default`, or ""."""
    match = re.search(r"^\s*gateway: (\d+(?:\.\d+){3})$", output, re.MULTILINE)
    return match[1] if match else ""
