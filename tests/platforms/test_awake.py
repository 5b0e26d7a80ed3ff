"""Tests for keeping the machine awake, with fake Linux desktops on a private D-Bus."""

import contextlib
import os
import queue
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from jeepney import HeaderFields, MatchRule, MessageType, new_method_return
from jeepney.bus_messages import message_bus
from jeepney.io.blocking import DBusConnection, open_dbus_connection

from gossip.platforms import awake
from harness.live.processes import wait_until

TIMEOUT_S = 30.0
GNOME, KDE = "org.gnome.SessionManager", "org.freedesktop.PowerManagement"


@pytest.fixture(autouse=True)
def _enabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GOSSIP_KEEP_AWAKE")


@pytest.fixture
def desktop(bus_address: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[DBusConnection]:
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", bus_address)
    monkeypatch.delenv("XDG_SESSION_DESKTOP", raising=False)
    monkeypatch.setenv("PATH", "")  # hides the programs of a real desktop
    with open_dbus_connection(bus_address, auth_timeout=TIMEOUT_S) as connection:
        yield connection


def wait_for_threads() -> None:
    wait_until(lambda: all(thread.name != "awake" for thread in threading.enumerate()), TIMEOUT_S, "the release")


def test_hung_request_does_not_block_caller_and_is_released_later() -> None:
    may_answer = threading.Event()
    calls = []

    @contextlib.contextmanager
    def inhibit() -> Iterator[None]:
        may_answer.wait(TIMEOUT_S)
        yield
        calls.append("released")

    lock = awake.WakeLock(inhibit)
    for is_held in (True, True, False, False):
        lock.set_held(is_held)
    assert not calls
    may_answer.set()
    wait_for_threads()
    assert calls == ["released"]


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize(("setting", "expected"), [("", 1), ("0", 0)])
def test_refused_request_is_silent_and_not_repeated(
    setting: str, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = queue.SimpleQueue()

    def refuse() -> None:
        requests.put(None)
        raise PermissionError

    monkeypatch.setenv("GOSSIP_KEEP_AWAKE", setting)
    lock = awake.WakeLock(refuse)
    for _ in range(2):
        lock.set_held(True)
        wait_for_threads()
    assert requests.qsize() == expected


@pytest.mark.parametrize(
    ("service", "signature", "flags"),
    # GNOME's arguments are (application, window id, reason, flags), where flag 4 inhibits suspending.
    [(GNOME, "susu", (4,)), (KDE, "ss", ())],
)
def test_desktop_is_inhibited_until_release(
    desktop: DBusConnection, service: str, signature: str, flags: tuple
) -> None:
    desktop.send_and_get_reply(message_bus.RequestName(service))
    lock = awake.WakeLock()
    lock.set_held(True)
    while (request := desktop.receive(timeout=TIMEOUT_S)).header.message_type != MessageType.method_call:
        pass
    desktop.send(new_method_return(request, "u", (1,)))
    fields = request.header.fields
    assert (fields[HeaderFields.member], fields[HeaderFields.signature], request.body[3:]) == (
        "Inhibit",
        signature,
        flags,
    )
    lock.set_held(False)
    release = desktop.receive(timeout=TIMEOUT_S)
    desktop.send(new_method_return(release))
    assert (release.header.fields[HeaderFields.member].lower(), release.body) == ("uninhibit", (1,))
    wait_for_threads()


def test_xfce_gets_no_inhibit_request(desktop: DBusConnection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Xfce offers KDE's interface, but a request to it would also keep an unattended screen from locking."""
    (tmp_path / "xfce4-power-manager").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    desktop.send_and_get_reply(message_bus.RequestName(KDE))
    with awake.inhibit_sleep(), desktop.filter(MatchRule(type="method_call")) as requests:
        desktop.send_and_get_reply(message_bus.GetId())  # whatever was sent to the desktop arrives before this reply
        assert not requests


@pytest.mark.linux("D-Bus")
def test_server_without_a_desktop_stays_silent() -> None:
    program = "from gossip.platforms.awake import inhibit_sleep\nwith inhibit_sleep(): print('trains')"
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DBUS_")}
    result = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert (result.stdout, result.stderr) == ("trains\n", "")


@pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
@pytest.mark.not_under_wine("lacks PowerCreateRequest")
def test_windows_accepts_the_calls_for_modern_standby() -> None:
    with awake.windows.require_execution(awake.REASON):
        assert awake.windows.has_modern_standby() in (False, True)


@pytest.mark.parametrize("has_modern_standby", [False, True])
@pytest.mark.parametrize("is_plugged", [False, True, None])
def test_only_modern_standby_on_battery_gets_a_warning(
    has_modern_standby: bool, is_plugged: bool | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    windows = SimpleNamespace(has_modern_standby=lambda: has_modern_standby)
    monkeypatch.setattr(awake, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(awake, "windows", windows, raising=False)
    monkeypatch.setattr(psutil, "sensors_battery", lambda: SimpleNamespace(power_plugged=is_plugged))
    assert ("Plug it in" in awake.WakeLock().warning()) == (has_modern_standby and is_plugged is False)
