"""Has the kernel ignore new connections from some addresses, at no cost to us. Only on Linux.

libzmq accepts every connection, and begins a handshake before we hear of it, which takes about 1 ms. So a packet filter
(classic BPF) on the listening socket drops the packets that ask for one. Connections that are open do not notice.
"""

from __future__ import annotations

import ctypes
import ipaddress
import socket
import struct
import sys
from collections.abc import Iterable

NETWORKS_MAX = 64  # in one filter: the kernel runs it for every packet that asks for a connection

_ATTACH, _DETACH = 26, 27  # SO_ATTACH_FILTER and SO_DETACH_FILTER, which Python has no names for
_IP_HEADER = 0xFFF00000  # SKF_NET_OFF: where the IP header begins
_BYTE, _WORD, _SHIFT_RIGHT, _IF_EQUAL, _RETURN = 0x30, 0x20, 0x74, 0x15, 0x06
_Instruction = tuple[int, int, int, int]  # code, jumps if true and if false, operand


def ignore(listening: socket.socket, networks: Iterable[str]) -> None:
    """Ignore new connections from these IP addresses or networks, and from no others. Raises OSError."""
    if sys.platform != "linux":
        return
    blocks = [_drop(ipaddress.ip_network(network)) for network in list(networks)[:NETWORKS_MAX]]
    if not blocks:
        listening.setsockopt(socket.SOL_SOCKET, _DETACH, 0)
        return
    program = [*(instruction for block in blocks for instruction in block), (_RETURN, 0, 0, 0xFFFFFFFF)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    listening.setsockopt(socket.SOL_SOCKET, _ATTACH, struct.pack("HP", len(program), ctypes.addressof(code)))


def _drop(network: ipaddress.IPv4Network | ipaddress.IPv6Network) -> list[_Instruction]:
    """Drop a packet from an IPv4 address, or from a /64 network; go on behind this block with any other."""
    source, words = (12, 1) if network.version == 4 else (8, 2)
    address = network.network_address.packed
    block: list[_Instruction] = [(_RETURN, 0, 0, 0)]
    for word in reversed(range(words)):
        expected = int.from_bytes(address[4 * word : 4 * word + 4], "big")
        block[:0] = [(_WORD, 0, 0, _IP_HEADER + source + 4 * word), (_IF_EQUAL, 0, len(block), expected)]
    return [(_BYTE, 0, 0, _IP_HEADER), (_SHIFT_RIGHT, 0, 0, 4), (_IF_EQUAL, 0, len(block), network.version), *block]
