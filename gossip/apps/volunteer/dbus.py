"""Calls other programs on this machine over D-Bus, with jeepney: methods with string arguments, and properties.

Every call has a short timeout, and every failure is an OSError, so a missing or hung bus never stalls the caller.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Callable
from typing import Any

from jeepney import DBusAddress, DBusErrorResponse, Message, MessageFlag, new_method_call
from jeepney.bus import get_bus
from jeepney.io.blocking import DBusConnection, prep_socket
from jeepney.wrappers import unwrap_msg

from gossip.platforms import IS_WINDOWS
from gossip.platforms.folders import user_runtime

Call = Callable[..., Any]
"""(service, path, "interface.method", *strings) -> the reply's first value. Raises OSError if there is no reply."""

TIMEOUT_S = 0.3  # the services are local, and the supervisor cannot react to a key press while it waits for one
RETRY_AFTER_S = 60.0  # before a bus that timed out or is unusable is called again


def system_bus() -> Bus:
    """Return the bus of logind and NetworkManager."""
    return Bus(os.environ.get("DBUS_SYSTEM_BUS_ADDRESS") or "unix:path=/run/dbus/system_bus_socket")


def session_bus() -> Bus:
    """Return the bus of the user's desktop."""
    return Bus(os.environ.get("DBUS_SESSION_BUS_ADDRESS") or f"unix:path={user_runtime()}/bus")


def get(call: Call, service: str, path: str, interface: str, name: str) -> Any:
    """Return the value of a D-Bus property. Raises OSError if the call fails."""
    _signature, value = call(service, path, "org.freedesktop.DBus.Properties.Get", interface, name)
    return value


class Bus:
    """A D-Bus connection that implements `Call`. Connects on first use, and reconnects after a failure."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._connection: _Connection | None = None
        self._retry_at = 0.0

    def __call__(self, service: str, path: str, method: str, *strings: str) -> Any:
        if IS_WINDOWS:
            raise OSError("Windows has no D-Bus")
        if time.perf_counter() < self._retry_at:
            raise TimeoutError("D-Bus did not reply a moment ago")
        interface, _, member = method.rpartition(".")
        request = new_method_call(DBusAddress(path, service, interface), member, "s" * len(strings) or None, strings)
        request.header.flags |= MessageFlag.no_auto_start  # only ask services that are already running
        try:
            if self._connection is None:
                self._connection = _Connection(prep_socket(get_bus(self._address), timeout=TIMEOUT_S))
            values = unwrap_msg(self._connection.send_and_get_reply(request, timeout=TIMEOUT_S))
        except DBusErrorResponse as error:
            raise OSError(str(error)) from error
        except (TimeoutError, RuntimeError, ValueError, LookupError, struct.error) as error:
            # RuntimeError: an unsupported transport. The others: a malformed address or message, or a refused login.
            self.close()
            self._retry_at = time.perf_counter() + RETRY_AFTER_S
            raise OSError(f"no reply over D-Bus: {error!r}") from error
        except OSError:
            self.close()
            raise
        return values[0] if values else None

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class _Connection(DBusConnection):
    """Adds a timeout to the initial Hello call, for which jeepney would wait forever."""

    def __init__(self, authenticated: socket.socket) -> None:
        try:
            super().__init__(authenticated)
        except Exception:
            authenticated.close()
            raise

    def receive(self, *, timeout: float | None = None) -> Message:
        return super().receive(timeout=TIMEOUT_S if timeout is None else timeout)
