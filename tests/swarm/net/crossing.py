"""A TCP proxy that simulates a successful hole punch through two routers.

A real TCP simultaneous open almost never works on loopback, where a SYN to a closed port is refused immediately.
"""

import contextlib
import select
import socket
import threading


class PunchProxy:
    """Forwards bytes between the first two connections to its `addresses`.

    Attributes:
        addresses: Two HOST:PORT addresses, which refuse connections until `open`.
        ports: The source port of every connection so far.
    """

    def __init__(self, host: str = "127.0.0.1") -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listeners = [socket.socket(family), socket.socket(family)]
        for listener in self._listeners:
            listener.bind((host, 0))
        host_text = f"[{host}]" if ":" in host else host
        self.addresses = [f"{host_text}:{listener.getsockname()[1]}" for listener in self._listeners]
        self.ports: list[int] = []
        self._connections: list[socket.socket] = []
        self._is_closed = False
        self._thread = threading.Thread(target=self._run)

    def open(self) -> None:
        for listener in self._listeners:
            listener.listen()
        self._thread.start()

    def disconnect(self) -> None:
        for connection in self._connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._is_closed = True
        if self._thread.is_alive():
            self._thread.join()
        for sock in self._listeners + self._connections:
            sock.close()

    def _run(self) -> None:
        is_disconnected = False
        while not self._is_closed:
            pair = self._connections[:2] if len(self._connections) > 1 and not is_disconnected else []
            for ready in select.select(self._listeners + pair, [], [], 0.01)[0]:
                if ready in self._listeners:
                    connection, source = ready.accept()
                    self._connections.append(connection)
                    self.ports.append(source[1])
                elif not _copy(ready, pair[1] if ready is pair[0] else pair[0]):
                    is_disconnected = True
                    self.disconnect()


def _copy(source: socket.socket, target: socket.socket) -> bool:
    try:
        data = source.recv(1 << 16)
        target.sendall(data)
    except OSError:
        return False
    return bool(data)
