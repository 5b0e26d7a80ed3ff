"""Calls other programs on this machine over D-Bus, with jeepney: methods with simple arguments, and properties.

Every call has a timeout, and every failure is an OSError, so a missing or hung bus never stalls the caller.
"""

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
from gossip.platforms.forks import close_in_forks

Call = Callable[..., Any]
"""Calls a method: (service, path, "interface.method", *strings or uint32s) -> the reply's first value.

Raises OSError if the call fails.
"""

# Timeout of one call. It is short because the services are local, and `gossip volunteer` cannot react to user input
# while a call blocks.
TIMEOUT_S = 0.3
RETRY_AFTER_S = 60.0  # delay before a bus that timed out or was unusable is tried again


def system_bus() -> Bus:
    """Return the bus of logind and NetworkManager."""
    return Bus(os.environ.get("DBUS_SYSTEM_BUS_ADDRESS") or "unix:path=/run/dbus/system_bus_socket")


def session_bus(timeout_s: float | None = None) -> Bus:
    """Return the bus of the user's desktop."""
    return Bus(os.environ.get("DBUS_SESSION_BUS_ADDRESS") or f"unix:path={user_runtime()}/bus", timeout_s)


def get(call: Call, service: str, path: str, interface: str, name: str) -> Any:
    """Return the value of a D-Bus property. Raises OSError if the call fails."""
    _signature, value = call(service, path, "org.freedesktop.DBus.Properties.Get", interface, name)
    return value


class Bus:
    """A D-Bus connection that implements `Call`. Connects on first use, and reconnects after a failure."""

    def __init__(self, address: str, timeout_s: float | None = None) -> None:
        self._timeout_s = TIMEOUT_S if timeout_s is None else timeout_s
        self._address = address
        self._connection: _Connection | None = None
        self._retry_at = 0.0

    def __call__(self, service: str, path: str, method: str, *arguments: str | int) -> Any:
        if IS_WINDOWS:
            raise OSError("Windows has no D-Bus")
        if time.perf_counter() < self._retry_at:
            raise TimeoutError("D-Bus did not reply a moment ago")
        interface, _, member = method.rpartition(".")
        signature = "".join("s" if isinstance(argument, str) else "u" for argument in arguments)
        request = new_method_call(DBusAddress(path, service, interface), member, signature or None, arguments)
        request.header.flags |= MessageFlag.no_auto_start  # only ask services that are already running
        try:
            if self._connection is None:
                authenticated = prep_socket(get_bus(self._address), timeout=self._timeout_s)
                self._connection = _Connection(authenticated, self._timeout_s)
            values = unwrap_msg(self._connection.send_and_get_reply(request, timeout=self._timeout_s))
        except DBusErrorResponse as error:
            raise OSError(str(error)) from error
        except (TimeoutError, RuntimeError, ValueError, LookupError, struct.error) as error:
            # RuntimeError means an unsupported transport. The last three mean a malformed address or message, or a
            # refused login.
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

    def __init__(self, authenticated: socket.socket, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        try:
            super().__init__(authenticated)
        except Exception:
            authenticated.close()
            raise
        close_in_forks(self)

    def descriptor(self) -> int:
        return self.sock.fileno()

    def receive(self, *, timeout: float | None = None) -> Message:
        return super().receive(timeout=self._timeout_s if timeout is None else timeout)
