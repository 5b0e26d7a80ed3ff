"""Makes the Linux kernel drop new connections from blocked addresses, before they cost this process CPU time.

libzmq accepts every connection and starts a handshake, which takes about 1 ms, before we are notified. So a packet
filter (classic BPF) on the listening socket drops the connection requests. Open connections are not affected.
"""

import ctypes
import ipaddress
import socket
import struct
import sys
from collections.abc import Iterable

NETWORKS_MAX = 64  # max. networks in the filter, which the kernel runs for every connection request

# Socket options that Python's socket module does not define.
_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_IP_HEADER_OFFSET = 0xFFF00000  # SKF_NET_OFF: where the IP header begins
# BPF opcodes.
_LOAD_BYTE = 0x30
_LOAD_WORD = 0x20
_SHIFT_RIGHT = 0x74
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06  # its operand is the number of the packet's bytes to keep, so 0 drops the packet
_Instruction = tuple[int, int, int, int]  # opcode, instructions to skip if true, to skip if false, operand


def ignore(listener: socket.socket, networks: Iterable[str]) -> None:
    """Ignore new connections from these IP addresses or networks, replacing any earlier filter. Raises OSError."""
    if sys.platform != "linux":
        return
    rules = [_drop_rule(ipaddress.ip_network(network)) for network in list(networks)[:NETWORKS_MAX]]
    if not rules:
        listener.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        return
    program = [*(instruction for rule in rules for instruction in rule), (_RETURN, 0, 0, 0xFFFFFFFF)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))


def _drop_rule(network: ipaddress.IPv4Network | ipaddress.IPv6Network) -> list[_Instruction]:
    """Return BPF instructions that drop packets from an IPv4 address or an IPv6 /64, and fall through for others."""
    # The offset of the source address in the IP header, and the number of its 32-bit words to compare.
    source_offset, words = (12, 1) if network.version == 4 else (8, 2)
    address = network.network_address.packed
    rule: list[_Instruction] = [(_RETURN, 0, 0, 0)]
    for word in reversed(range(words)):
        expected = int.from_bytes(address[4 * word : 4 * word + 4], "big")
        rule[:0] = [
            (_LOAD_WORD, 0, 0, _IP_HEADER_OFFSET + source_offset + 4 * word),
            (_JUMP_IF_EQUAL, 0, len(rule), expected),
        ]
    # Check the IP version first, which is in the top four bits of the header's first byte.
    return [
        (_LOAD_BYTE, 0, 0, _IP_HEADER_OFFSET),
        (_SHIFT_RIGHT, 0, 0, 4),
        (_JUMP_IF_EQUAL, 0, len(rule), network.version),
        *rule,
    ]
