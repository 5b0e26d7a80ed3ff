"""Runs a meeting point, the rendezvous and relay server for nodes behind NAT, on a background thread.

The server has one listening socket, and never opens outgoing connections.
"""

import asyncio
import contextlib
import dataclasses
import socket
import threading
import time

from gossip.errors import NetworkError
from gossip.platforms.limits import allow_open_files
from gossip.platforms.network import socket_error_text
from gossip.swarm.net.meeting.limits import DEFAULTS, Counters, Limits
from gossip.swarm.net.meeting.visitors import ClientConnection, MeetingState

_BACKLOG = 128
# File descriptors to reserve beyond the connection limit. asyncio accepts up to _BACKLOG connections at a time, and the
# connections that we refuse are closed only later.
_SPARE_DESCRIPTORS = 4 * _BACKLOG


class MeetingPoint:
    """A rendezvous and relay server. It listens once created, and serves inside its `with` block.

    Args:
        port: The TCP port; 0 picks a free one.
        host: The address to listen on; "" for every IPv4 and IPv6 address.
        limits: The limits to enforce. `connections_max` is lowered if the system allows too few open files.

    Raises:
        NetworkError: If it cannot listen at that host and port.
    """

    def __init__(self, port: int, host: str = "", limits: Limits = DEFAULTS) -> None:
        open_files_max = allow_open_files(limits.connections_max + _SPARE_DESCRIPTORS)
        connections_max = min(limits.connections_max, max(open_files_max - _SPARE_DESCRIPTORS, open_files_max // 2))
        self.limits = dataclasses.replace(limits, connections_max=connections_max)
        self._listener = _listen(host, port)
        self.port: int = self._listener.getsockname()[1]
        self.ip: str = self._listener.getsockname()[0]
        self._state = MeetingState(self.limits)
        self._loop = asyncio.SelectorEventLoop()  # reads one socket at a time, so all connections can share a buffer
        self._stop_event = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="meeting-point", daemon=True)

    def __enter__(self) -> MeetingPoint:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop_event.set)
        self._thread.join()
        self._loop.close()

    def counters(self) -> Counters:
        """Return a copy of the statistics. Any thread may call this."""
        return dataclasses.replace(self._state.counters)

    def _run(self) -> None:
        self._loop.run_until_complete(self._serve())

    async def _serve(self) -> None:
        state = self._state
        limits = self.limits
        server = await self._loop.create_server(lambda: ClientConnection(state), sock=self._listener, backlog=_BACKLOG)
        sweep_every_s = min(limits.greeting_s, limits.idle_s, limits.token_s) / 5
        while not self._stop_event.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop_event.wait(), sweep_every_s)
            state.sweep(time.perf_counter())
        self._loop.remove_reader(self._listener)
        # Wait for the tasks that are still accepting connections.
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        server.close()
        for client in list(state.clients):
            client.transport.abort()
        await asyncio.sleep(0)  # let the aborted connections close


def _listen(host: str, port: int) -> socket.socket:
    host = host.strip("[]")
    is_dual_stack = host in ("", "::") and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family, backlog=_BACKLOG, dualstack_ipv6=is_dual_stack)
    except (OSError, TypeError) as error:  # TypeError: an invalid host name
        error_number = getattr(error, "errno", None) or 0
        reason = socket_error_text(error_number) if error_number > 0 else "no such host"
        raise NetworkError(
            f"a meeting point cannot listen on port {port}{f' of {host}' if host else ''} ({reason}); "
            f"choose another port{', or an address of this machine' if host else ''}"
        ) from error
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
    return listener
