"""Tests the detection of user activity through terminals, D-Bus, X11 and Wayland."""

import contextlib
import os
import shutil
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from lent_machine import fake_bus, missing_bus, type_at_terminal

from gossip.apps.volunteer.presence import (
    IDLE_AFTER_S,
    Terminals,
    UserIdleMonitor,
    gnome_idle_seconds,
    logind_idle_seconds,
)
from gossip.apps.volunteer.wayland import WaylandIdleMonitor
from gossip.apps.volunteer.x11 import x11_idle_seconds

NOW = 1_800_000_000.0


@pytest.mark.posix("terminals in /dev")
def test_idle_time_uses_the_most_recent_terminal(tmp_path: Path) -> None:
    """A user may work over ssh while the desktop is idle."""
    assert Terminals(tmp_path).idle_seconds(NOW) is None
    type_at_terminal(tmp_path, "tty1", 9_000, NOW)
    type_at_terminal(tmp_path, "pts/0", 700, NOW)
    type_at_terminal(tmp_path, "pts/12", 2, NOW)
    type_at_terminal(tmp_path, "pts/ptmx", 0, NOW)  # not a terminal, but read by every program that opens one
    assert Terminals(tmp_path).idle_seconds(NOW) == 2


@pytest.mark.parametrize("jump_s", [-3_600, 3_600])
@pytest.mark.posix("terminals in /dev")
def test_idle_time_ignores_wall_clock_changes(tmp_path: Path, jump_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    type_at_terminal(tmp_path, "pts/0", 10, NOW)
    presence = UserIdleMonitor(tmp_path, tmp_path, missing_bus, missing_bus)
    for elapsed_s, now in ((0.0, NOW), (100.0, NOW + 100 + jump_s)):
        monkeypatch.setattr("time.perf_counter", lambda elapsed_s=elapsed_s: elapsed_s)
        assert presence.idle_seconds(now) == 10 + elapsed_s


@pytest.mark.posix("terminals in /dev")
def test_macos_idle_time_uses_terminals_and_ioreg(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    type_at_terminal(tmp_path, "ttys003", 40, NOW)
    type_at_terminal(tmp_path, "ttys0", 0, NOW)  # an old kind of device, which no terminal program uses
    assert UserIdleMonitor(tmp_path, tmp_path, missing_bus, missing_bus).idle_seconds(NOW) == 40
    monkeypatch.setattr("sys.platform", "darwin")
    monkeypatch.setattr("gossip.platforms.desktop.IOREG", ("echo", '  |   "HIDIdleTime" = 4500000000'))
    presence = UserIdleMonitor(tmp_path, tmp_path, missing_bus, missing_bus)
    assert presence.idle_seconds(NOW) == 4.5 and presence.detects_desktop_input


def test_gnome_idle_time_is_converted_from_milliseconds() -> None:
    assert gnome_idle_seconds(fake_bus(GetIdletime=301_500)) == 301.5
    assert gnome_idle_seconds(missing_bus) is None


def session(**properties: Any) -> Callable[..., Any]:
    return fake_bus(ListSessions=[("2", 1000, "ada", "seat0", "/org/freedesktop/login1/session/_32")], **properties)


def test_logind_hint_is_used_only_if_the_desktop_sets_it() -> None:
    """Some desktops never set logind's idle hint, so an unset hint must count as unknown.

    BOINC misread this hint, and so never started on some desktops and always started on others.
    """
    idle_for_s = 60
    since_us = int((NOW - 60) * 1e6)
    hint = session(Type="wayland", IdleHint=True, IdleSinceHint=since_us)
    assert logind_idle_seconds(hint, NOW) == IDLE_AFTER_S + idle_for_s
    assert logind_idle_seconds(session(Type="x11", IdleHint=False, IdleSinceHint=since_us), NOW) == 0
    assert logind_idle_seconds(session(Type="x11", IdleHint=False, IdleSinceHint=0), NOW) is None  # hint never set
    assert logind_idle_seconds(session(Type="tty", IdleHint=False, IdleSinceHint=since_us), NOW) is None
    assert logind_idle_seconds(missing_bus, NOW) is None


@pytest.mark.posix("terminals in /dev")
def test_presence_uses_the_most_recent_source(tmp_path: Path) -> None:
    """First the terminal has the more recent input, then the desktop."""
    type_at_terminal(tmp_path, "pts/0", 30, NOW)
    presence = UserIdleMonitor(tmp_path, tmp_path, missing_bus, fake_bus(GetIdletime=3_600_000))
    assert presence.idle_seconds(NOW) == 30 and presence.detects_desktop_input
    type_at_terminal(tmp_path, "pts/0", 3_000, NOW)
    assert UserIdleMonitor(tmp_path, tmp_path, missing_bus, fake_bus(GetIdletime=1_000)).idle_seconds(NOW) == 1
    server = UserIdleMonitor(tmp_path, tmp_path, missing_bus, missing_bus)
    assert server.idle_seconds(NOW) == 3_000 and not server.detects_desktop_input


# -- An X server ------------------------------------------------------------------------------------


@pytest.fixture
def x_display(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Start an X server that requires a cookie, and yield a folder with its socket."""
    if shutil.which("Xvfb") is None:
        pytest.skip("needs a POSIX system with Xvfb")
    fields = (b"", b"", b"MIT-MAGIC-COOKIE-1", bytes(range(16)))
    authority = tmp_path / "authority"
    authority.write_bytes(b"\xff\xff" + b"".join(struct.pack(">H", len(field)) + field for field in fields))
    monkeypatch.setenv("XAUTHORITY", str(authority))
    command = ["Xvfb", "-displayfd", "1", "-auth", str(authority), "-nolisten", "tcp", "-screen", "0", "64x64x8"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        assert server.stdout is not None
        name = f"X{server.stdout.readline().strip()}"
        (tmp_path / name).symlink_to(Path("/tmp/.X11-unix", name))
        yield tmp_path
        server.terminate()


@pytest.mark.slow
def test_x_server_reports_idle_time(x_display: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The X server answers only clients with the right authentication cookie."""
    idle_s = x11_idle_seconds(x_display)
    assert idle_s is not None and 0 <= idle_s < 600
    monkeypatch.setenv("XAUTHORITY", str(x_display / "none"))
    assert x11_idle_seconds(x_display) is None


@pytest.mark.parametrize(("display", "expected"), [("", 1.0), (":2.0", 2.0), (":0", 1.0), ("host:2", 1.0)])
@pytest.mark.linux("Unix sockets with long paths")
def test_x11_tries_own_display_first_then_others(
    tmp_path: Path, display: str, expected: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """$DISPLAY is queried first, then the other displays in order. A dead Wayland socket must not prevent that.

    Each fake display reports its own number as the idle time, except :0, which refuses the query.
    """
    monkeypatch.setenv("DISPLAY", display)
    monkeypatch.setattr(
        "gossip.apps.volunteer.x11._query_idle_time", lambda server, cookie: int(server.getpeername()[-1]) or None
    )
    monkeypatch.chdir(tmp_path)  # a socket's path has at most 107 bytes
    Path("tmp/.X11-unix").mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        for number in range(3):
            stack.enter_context(listening(Path(f"tmp/.X11-unix/X{number}")))
        listening(Path("wayland-0")).close()
        assert UserIdleMonitor(Path(), Path(), missing_bus, missing_bus).idle_seconds(NOW) == expected


def listening(path: Path) -> socket.socket:
    server = socket.socket(socket.AF_UNIX)
    server.bind(str(path))
    server.listen()
    server.settimeout(20)
    return server


# -- A Wayland compositor ---------------------------------------------------------------------------


# The Wayland object ids that the monitor uses, and the opcodes of their messages.
REGISTRY_ID, SYNC_CALLBACK_ID, SEAT_ID, NOTIFIER_ID, NOTIFICATION_ID = range(2, 7)
GLOBAL = 0
DONE = 0
IDLED = 0
RESUMED = 1
GET_IDLE_NOTIFICATION = 1


def event(sender: int, opcode: int, body: bytes = b"") -> bytes:
    return struct.pack("=II", sender, (8 + len(body)) << 16 | opcode) + body


def global_event(name: int, interface: bytes) -> bytes:
    """Encode the wl_registry event that announces a global."""
    text = interface + b"\0"
    return event(
        REGISTRY_ID, GLOBAL, struct.pack("=II", name, len(text)) + text + bytes(-len(text) % 4) + struct.pack("=I", 1)
    )


@pytest.mark.linux("Unix sockets with long paths")
def test_wayland_monitor_follows_idle_notifications(tmp_path: Path) -> None:
    """The test acts as the compositor for wl_display, wl_registry and ext-idle-notify-v1."""
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "wayland-0"))
        server.listen()
        monitor = WaylandIdleMonitor(tmp_path, 300)
        answers = (
            global_event(1, b"wl_compositor")
            + global_event(7, b"wl_seat")
            + global_event(9, b"ext_idle_notifier_v1")
            + event(SYNC_CALLBACK_ID, DONE)
        )
        accepted: list[socket.socket] = []

        def serve() -> None:
            accepted.append(server.accept()[0])
            accepted[0].sendall(answers)

        thread = threading.Thread(target=serve)
        thread.start()
        assert monitor.idle_seconds() == 0
        thread.join()
        (compositor,) = accepted
        compositor.sendall(event(NOTIFICATION_ID, IDLED))
        assert monitor.idle_seconds() == 300
        compositor.sendall(event(NOTIFICATION_ID, RESUMED))
        assert monitor.idle_seconds() == 0
        requests = compositor.recv(4096)
        assert requests.endswith(
            event(NOTIFIER_ID, GET_IDLE_NOTIFICATION, struct.pack("=III", NOTIFICATION_ID, 300_000, SEAT_ID))
        )
        compositor.close()
        assert monitor.idle_seconds() is None


@pytest.mark.parametrize("has_notifier", [True, False])
@pytest.mark.linux("Unix sockets with long paths")
def test_wayland_monitor_waits_for_a_slow_compositor(
    tmp_path: Path, has_notifier: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At login, KDE's compositor creates its socket before it responds, so the monitor must keep waiting.

    The monitor gives up on a compositor only if that compositor does not support idle notifications.
    """
    monkeypatch.setattr("gossip.apps.volunteer.wayland.ANSWER_WITHIN_S", 0.01)
    path = tmp_path / "wayland-0"
    monitor = WaylandIdleMonitor(tmp_path, 300)
    with listening(path) as server:
        assert monitor.idle_seconds() == 0 and monitor.idle_seconds() == 0
        with monkeypatch.context() as patch:
            patch.setattr("gossip.apps.volunteer.wayland.STARTUP_GRACE_S", -1.0)
            assert monitor.idle_seconds() is None
        with server.accept()[0] as compositor:
            notifier = global_event(9, b"ext_idle_notifier_v1") if has_notifier else b""
            compositor.sendall(global_event(7, b"wl_seat") + notifier + event(SYNC_CALLBACK_ID, DONE))
            assert monitor.idle_seconds() == (0 if has_notifier else None)
            if has_notifier:
                compositor.sendall(event(NOTIFICATION_ID, IDLED))
            assert monitor.idle_seconds() == (300 if has_notifier else None) and monitor.has_compositor
    path.unlink()
    with listening(path):
        os.utime(path, (NOW, NOW))
        monitor.idle_seconds()  # finds the old connection closed
        assert monitor.idle_seconds() == 0
        monitor._close()


def test_wayland_monitor_returns_none_without_compositor(tmp_path: Path) -> None:
    assert WaylandIdleMonitor(tmp_path, 300).idle_seconds() is None
