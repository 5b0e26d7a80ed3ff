"""A client of the NAT Port Mapping Protocol (RFC 6886), for one TCP port.

The protocol has no nonce. A reply is accepted if it comes from the gateway to the request's random source port.
"""

import struct
from ipaddress import IPv4Address

from gossip.swarm.net.port_mapping.datagrams import ask
from gossip.swarm.net.port_mapping.interface import Client, Lease, MappingError, require_public

_VERSION = 0
_GET_ADDRESS = 0  # the opcode that asks for the router's outside address
_MAP_TCP = 2  # the opcode that maps a TCP port
_RESPONSE_BIT = 0x80
_MAP_REQUEST = struct.Struct("!BB2xHHI")  # version, opcode, inside port, outside port, lifetime (section 3.3)
_HEADER = struct.Struct("!BBH4x")  # the start of every response: version, opcode, result
_ADDRESS_BODY = struct.Struct("!I")  # the router's outside IPv4 address (section 3.2)
_MAPPING_BODY = struct.Struct("!HHI")  # inside port, outside port, lifetime
_ERROR_TEXT_BY_RESULT = {  # section 3.5
    1: "unsupported version",
    2: "not authorized",
    3: "network failure, as when it is offline or behind another router",
    4: "no resources",
}


class NatPmpClient(Client):
    """Maps a port with NAT-PMP."""

    protocol = "NAT-PMP"

    def request(self, outside_port: int, lifetime_s: int) -> Lease:
        (packed_ip,) = self._ask(bytes([_VERSION, _GET_ADDRESS]), _ADDRESS_BODY)
        host = require_public(IPv4Address(packed_ip))
        _, port, granted_s = self._map(outside_port, lifetime_s)
        if not (port and granted_s):
            raise MappingError("NAT-PMP: no port granted")
        return Lease(host, port, granted_s)

    def remove(self) -> None:
        self._map(outside_port=0, lifetime_s=0)

    def _map(self, outside_port: int, lifetime_s: int) -> tuple[int, ...]:
        request = _MAP_REQUEST.pack(_VERSION, _MAP_TCP, self.port, outside_port, lifetime_s)
        return self._ask(request, _MAPPING_BODY, body_prefix=self.port.to_bytes(2))

    def _ask(self, request: bytes, body: struct.Struct, body_prefix: bytes = b"") -> tuple[int, ...]:
        """Send `request`, and return the answer's fields, unpacked with `body`.

        A refusal, which may have no body, raises MappingError.
        """

        def is_answer(answer: bytes) -> bool:
            if len(answer) < _HEADER.size:
                return False
            version, opcode, result = _HEADER.unpack_from(answer)
            has_body = len(answer) >= _HEADER.size + body.size and answer.startswith(body_prefix, _HEADER.size)
            return (version, opcode) == (_VERSION, _RESPONSE_BIT | request[1]) and (result != 0 or has_body)

        answer = ask(self.gateway, request, is_answer, self.timeout_s)
        _, _, result = _HEADER.unpack_from(answer)
        if result:
            raise MappingError(f"NAT-PMP: {_ERROR_TEXT_BY_RESULT.get(result, f'error {result}')}")
        return body.unpack_from(answer, _HEADER.size)
