"""A TCP proxy that simulates a successful hole punch through two routers.

Real simultaneous open almost never works on loopback, where a SYN to a closed port is refused at once.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading


class Crossing:
    """Forwards bytes between the first two connections to its `addresses`.

    Attributes:
        addresses: Two HOST:PORT addresses, which refuse connections until `open`.
        ports: The source port of every connection so far.
    """

    def __init__(self, host: str = "127.0.0.1") -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._doors = [socket.socket(family), socket.socket(family)]
        for door in self._doors:
            door.bind((host, 0))
        shown = f"[{host}]" if ":" in host else host
        self.addresses = [f"{shown}:{door.getsockname()[1]}" for door in self._doors]
        self.ports: list[int] = []
        self._ends: list[socket.socket] = []
        self._is_over = False
        self._thread = threading.Thread(target=self._run)

    def open(self) -> None:
        for door in self._doors:
            door.listen()
        self._thread.start()

    def cut(self) -> None:
        for end in self._ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._is_over = True
        if self._thread.is_alive():
            self._thread.join()
        for held in self._doors + self._ends:
            held.close()

    def _run(self) -> None:
        is_cut = False
        while not self._is_over:
            joined = self._ends[:2] if len(self._ends) > 1 and not is_cut else []
            for ready in select.select(self._doors + joined, [], [], 0.01)[0]:
                if ready in self._doors:
                    end, source = ready.accept()
                    self._ends.append(end)
                    self.ports.append(source[1])
                elif not _copy(ready, joined[1] if ready is joined[0] else joined[0]):
                    is_cut = True
                    self.cut()


def _copy(source: socket.socket, target: socket.socket) -> bool:
    try:
        data = source.recv(1 << 16)
        target.sendall(data)
    except OSError:
        return False
    return bool(data)
