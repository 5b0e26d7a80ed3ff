"""Tests D-Bus calls against a private dbus-daemon, and against servers that hang."""

import contextlib
import os
import socket
import threading
from pathlib import Path

import pytest
from jeepney import MessageFlag, MessageType, new_method_return
from jeepney.bus_messages import message_bus
from jeepney.io.blocking import open_dbus_connection

from gossip.apps.volunteer.power_and_network import NETWORK_MANAGER, is_metered
from gossip.platforms.dbus import Bus, get

SERVICE = "org.freedesktop.DBus"
PATH = "/org/freedesktop/DBus"


def test_bus_returns_values_from_a_real_daemon(bus_address: str) -> None:
    """Booleans, lists, properties and dicts come back; an error reply leaves the connection usable."""
    bus = Bus(bus_address)
    assert bus(SERVICE, PATH, f"{SERVICE}.NameHasOwner", SERVICE) is True
    assert SERVICE in bus(SERVICE, PATH, f"{SERVICE}.ListNames")
    assert f"{SERVICE}.Monitoring" in get(bus, SERVICE, PATH, SERVICE, "Interfaces")
    with pytest.raises(OSError, match=r"ServiceUnknown|NameHasNoOwner"):
        get(bus, "org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager", "IdleHint")
    credentials = bus(SERVICE, PATH, f"{SERVICE}.GetConnectionCredentials", SERVICE)
    assert credentials["UnixUserID"] == ("u", os.getuid())
    bus.close()


def test_missing_bus_is_an_os_error(tmp_path: Path) -> None:
    """Most servers and containers have no bus."""
    for address in (f"unix:path={tmp_path}/none", "autolaunch:scope=x", "unix:", ""):
        with pytest.raises(OSError):
            Bus(address)(SERVICE, PATH, f"{SERVICE}.ListNames")


def test_metered_connection_is_read_from_a_service(bus_address: str) -> None:
    """A fake NetworkManager replies with a variant, like the real one. The query must not auto-start a service."""
    with open_dbus_connection(bus_address, auth_timeout=20.0) as service:
        service.send_and_get_reply(message_bus.RequestName(NETWORK_MANAGER))
        requests = []

        def serve() -> None:
            while (request := service.receive(timeout=20.0)).header.message_type != MessageType.method_call:
                pass
            requests.append(request)
            # The reply is a variant that holds the uint32 1, which means "metered".
            service.send(new_method_return(request, "v", (("u", 1),)))

        thread = threading.Thread(target=serve)
        bus = Bus(bus_address)
        thread.start()
        assert is_metered(bus) is True
        thread.join()
        bus.close()
    assert requests[0].body == (NETWORK_MANAGER, "Metered") and requests[0].header.flags & MessageFlag.no_auto_start


@pytest.mark.timeout(30)
@pytest.mark.parametrize("greeting", [b"", b"OK 1234\r\n", b"REJECTED EXTERNAL\r\n"], ids=["mute", "hung", "refusing"])
@pytest.mark.linux("Unix sockets with long paths")
def test_unusable_bus_times_out_and_backs_off(tmp_path: Path, greeting: bytes) -> None:
    """A hung bus must not block `gossip volunteer`, which has to keep watching for user input.

    The D-Bus library, jeepney, would by default wait forever after authentication.
    """
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "bus"))
        server.listen()

        def serve() -> None:
            with server.accept()[0] as client, contextlib.suppress(ConnectionError):
                client.sendall(greeting)
                while client.recv(1024):
                    pass

        thread = threading.Thread(target=serve)
        bus = Bus(f"unix:path={tmp_path}/bus")
        thread.start()
        for expected in ("no reply over D-Bus", "a moment ago"):
            with pytest.raises(OSError, match=expected):
                bus(SERVICE, PATH, f"{SERVICE}.ListNames")
        thread.join()  # returns only if the client has closed its socket
