"""Sends a UDP request to the router, and repeats it until it is answered. Used by PCP and NAT-PMP."""

import socket
import time
from collections.abc import Callable, Iterator

from gossip.swarm.net.port_mapping.interface import Gateway, NoAnswerError

_TRIES = 3
_DATAGRAM_BYTES_MAX = 2048  # PCP allows 1,100; an answer to a UPnP search has about 400


def ask(gateway: Gateway, request: bytes, is_answer: Callable[[bytes], bool], timeout_s: float) -> bytes:
    """Send `request`, and return the first reply that `is_answer` accepts.

    Raises:
        NoAnswerError: If none arrives.
    """
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.connect((gateway.host, gateway.pcp_port))  # the kernel drops what any other address sends
            for answer, _ in answers(udp, lambda: udp.send(request), timeout_s):
                if is_answer(answer):
                    return answer
    except OSError as error:
        raise NoAnswerError(f"the router at {gateway.host} does not accept requests ({error})") from error
    raise NoAnswerError(f"the router at {gateway.host} does not answer")


def answers(udp: socket.socket, send: Callable[[], object], timeout_s: float) -> Iterator[tuple[bytes, str]]:
    """Yield (datagram, sender's host) for `timeout_s` seconds, and call `send` at doubling intervals."""
    for attempt in range(_TRIES):
        send()
        deadline = time.perf_counter() + timeout_s * 2**attempt / (2**_TRIES - 1)
        while (remaining_s := deadline - time.perf_counter()) > 0:
            udp.settimeout(remaining_s)
            try:
                datagram, (host, _) = udp.recvfrom(_DATAGRAM_BYTES_MAX)
            except TimeoutError:
                break
            yield datagram, host
