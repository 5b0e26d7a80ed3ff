"""A client of the Port Control Protocol (RFC 6887): the MAP opcode for one TCP port, over IPv4."""

import socket
import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

from gossip.swarm.net.port_mapping.datagrams import ask
from gossip.swarm.net.port_mapping.interface import Client, Lease, MappingError, NoAnswerError
from gossip.swarm.net.tcp import source_address

NONCE_BYTES = 12

_VERSION = 2
_MAP_OPCODE = 1
_RESPONSE_BIT = 0x80
_UNSUPPORTED_VERSION = 1
_REQUEST_HEADER = struct.Struct("!BB2xI16s")  # version, opcode, lifetime, client's address (section 7.1)
_RESPONSE_HEADER = struct.Struct("!BBxBI16x")  # version, opcode, result, lifetime (section 7.2)
_MAPPING = struct.Struct("!12sB3xHH16s")  # nonce, protocol, inside port, outside port and address (section 11.1)
_ERROR_TEXT_BY_RESULT = {  # section 7.4
    2: "not authorized or still leased to an earlier node",
    7: "network failure",
    8: "no resources",
    10: "quota exceeded",
    11: "no outside port",
    12: "another router is in between",
}


@dataclass
class PcpClient(Client):
    """Maps a port with PCP. The router lets only requests with the same `nonce` renew or remove a mapping."""

    protocol = "PCP"
    nonce: bytes

    def request(self, outside_port: int, lifetime_s: int) -> Lease:
        answer = self._map(outside_port, lifetime_s)
        *_, granted_s = _RESPONSE_HEADER.unpack_from(answer)
        *_, port, host = _MAPPING.unpack_from(answer, _RESPONSE_HEADER.size)
        if not (port and granted_s):
            raise MappingError("PCP: no port granted")
        return Lease(IPv6Address(host).ipv4_mapped or IPv4Address(0), port, granted_s)

    def remove(self) -> None:
        self._map(outside_port=0, lifetime_s=0)

    def _map(self, outside_port: int, lifetime_s: int) -> bytes:
        local_ip = source_address(socket.AF_INET, self.gateway.host) or "0.0.0.0"
        request = _REQUEST_HEADER.pack(_VERSION, _MAP_OPCODE, lifetime_s, _as_ipv6(local_ip))
        request += _MAPPING.pack(self.nonce, socket.IPPROTO_TCP, self.port, outside_port, _as_ipv6("0.0.0.0"))
        answer = ask(
            self.gateway,
            request,
            lambda reply: _is_unsupported_version_reply(reply) or self._matches_request(reply),
            self.timeout_s,
        )
        if _is_unsupported_version_reply(answer):
            raise NoAnswerError(f"the router at {self.gateway.host} does not speak PCP")
        _, _, result, _ = _RESPONSE_HEADER.unpack_from(answer)
        if result:
            raise MappingError(f"PCP: {_ERROR_TEXT_BY_RESULT.get(result, f'error {result}')}")
        return answer

    def _matches_request(self, answer: bytes) -> bool:
        if len(answer) < _RESPONSE_HEADER.size + _MAPPING.size:
            return False
        version, opcode, _, _ = _RESPONSE_HEADER.unpack_from(answer)
        nonce, protocol, port, _, _ = _MAPPING.unpack_from(answer, _RESPONSE_HEADER.size)
        expected = (_VERSION, _RESPONSE_BIT | _MAP_OPCODE, self.nonce, socket.IPPROTO_TCP, self.port)
        return (version, opcode, nonce, protocol, port) == expected


def _is_unsupported_version_reply(answer: bytes) -> bool:
    """Return whether this is the "unsupported version" reply of a NAT-PMP router, which has no nonce (section 9)."""
    return len(answer) >= 4 and answer[0] != _VERSION and answer[3] == _UNSUPPORTED_VERSION


def _as_ipv6(host: str) -> bytes:
    return IPv6Address(f"::ffff:{host}").packed
