"""The D-Bus that we speak, against a bus of the test's own."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.apps.volunteer.dbus import Bus, Reader, get

SERVICE, PATH = "org.freedesktop.DBus", "/org/freedesktop/DBus"


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """A bus on which nobody but the test speaks."""
    if shutil.which("dbus-daemon") is None:
        pytest.skip("needs dbus-daemon")
    config = tmp_path / "bus.conf"
    config.write_text(
        f'<busconfig><type>session</type><listen>unix:path={tmp_path}/bus</listen><policy context="default">'
        '<allow send_destination="*" eavesdrop="true"/><allow eavesdrop="true"/><allow own="*"/></policy></busconfig>'
    )
    command = ["dbus-daemon", f"--config-file={config}", "--print-address", "--nofork"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as bus:
        assert bus.stdout is not None
        yield bus.stdout.readline().strip()
        bus.terminate()


def test_a_real_bus_understands_us(address: str) -> None:
    """Texts go there and numbers, texts and lists come back; a refusal leaves the connection as it was."""
    bus = Bus(address)
    assert bus(SERVICE, PATH, f"{SERVICE}.NameHasOwner", SERVICE) is True
    assert SERVICE in bus(SERVICE, PATH, f"{SERVICE}.ListNames")
    assert get(bus, SERVICE, PATH, SERVICE, "Features")
    with pytest.raises(OSError, match=r"ServiceUnknown|NameHasNoOwner"):
        get(bus, "org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager", "IdleHint")
    credentials = bus(SERVICE, PATH, f"{SERVICE}.GetConnectionCredentials", SERVICE)
    assert credentials["UnixUserID"] == os.getuid()
    bus.close()


def test_where_there_is_no_bus_it_says_so(tmp_path: Path) -> None:
    """Most servers and containers."""
    for address in (f"unix:path={tmp_path}/none", "tcp:host=localhost", ""):
        with pytest.raises(OSError):
            Bus(address)(SERVICE, PATH, f"{SERVICE}.ListNames")


def test_other_machines_order_of_bytes() -> None:
    """A list begins at a multiple of what its items need, even after its own length."""
    data = bytes.fromhex("0000000c 00000000 0000000000000001 00000002")
    assert Reader(data, ">").values("a(tu)") == [[(1, 2)]]
