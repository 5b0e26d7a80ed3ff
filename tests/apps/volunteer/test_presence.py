"""Whether a person uses this machine: asked of files, of a bus, and of servers that the tests set up."""

from __future__ import annotations

import shutil
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from lent_machine import bus, nobody, terminal

from gossip.apps.volunteer.presence import (
    IDLE_AFTER_S,
    Presence,
    since_gnome_input,
    since_idle_hint,
    since_typing,
)
from gossip.apps.volunteer.wayland import IdleNotice
from gossip.apps.volunteer.x11 import since_x_input

NOW = 1_800_000_000.0


def test_the_last_key_at_any_terminal_counts(tmp_path: Path) -> None:
    """One may work over ssh while the screen is dark."""
    assert since_typing(tmp_path, NOW) is None
    terminal(tmp_path, "tty1", 9_000, NOW)
    terminal(tmp_path, "pts/0", 700, NOW)
    terminal(tmp_path, "pts/12", 2, NOW)
    terminal(tmp_path, "pts/ptmx", 0, NOW)  # no terminal: each program that opens one reads it
    assert since_typing(tmp_path, NOW) == 2


def test_gnome_tells_milliseconds() -> None:
    assert since_gnome_input(bus(GetIdletime=301_500)) == 301.5
    assert since_gnome_input(nobody) is None


def session(**properties: Any) -> Callable[..., Any]:
    return bus(ListSessions=[("2", 1000, "ada", "seat0", "/org/freedesktop/login1/session/_32")], **properties)


def test_logind_is_believed_where_a_desktop_tells_it() -> None:
    """BOINC never started on desktops that say nothing, or always did on those that do."""
    idle_for_s, since_us = 60, int((NOW - 60) * 1e6)
    hint = session(Type="wayland", IdleHint=True, IdleSinceHint=since_us)
    assert since_idle_hint(hint, NOW) == IDLE_AFTER_S + idle_for_s
    assert since_idle_hint(session(Type="x11", IdleHint=False, IdleSinceHint=since_us), NOW) == 0
    assert since_idle_hint(session(Type="x11", IdleHint=False, IdleSinceHint=0), NOW) is None  # it never has told
    assert since_idle_hint(session(Type="tty", IdleHint=False, IdleSinceHint=since_us), NOW) is None
    assert since_idle_hint(nobody, NOW) is None


def test_the_latest_input_counts(tmp_path: Path) -> None:
    """A desktop that is idle for an hour, and somebody at a terminal; then the reverse."""
    terminal(tmp_path, "pts/0", 30, NOW)
    presence = Presence(tmp_path, tmp_path, nobody, bus(GetIdletime=3_600_000))
    assert presence.since_input(NOW) == 30 and presence.sees_desktop
    terminal(tmp_path, "pts/0", 3_000, NOW)
    assert Presence(tmp_path, tmp_path, nobody, bus(GetIdletime=1_000)).since_input(NOW) == 1
    server = Presence(tmp_path, tmp_path, nobody, nobody)
    assert server.since_input(NOW) == 3_000 and not server.sees_desktop


# -- An X server ------------------------------------------------------------------------------------


@pytest.fixture
def x_display(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder of a server that asks for a password."""
    if shutil.which("Xvfb") is None:
        pytest.skip("needs Xvfb")
    fields = (b"", b"", b"MIT-MAGIC-COOKIE-1", bytes(range(16)))
    authority = tmp_path / "authority"
    authority.write_bytes(b"\xff\xff" + b"".join(struct.pack(">H", len(each)) + each for each in fields))
    monkeypatch.setenv("XAUTHORITY", str(authority))
    command = ["Xvfb", "-displayfd", "1", "-auth", str(authority), "-nolisten", "tcp", "-screen", "0", "64x64x8"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        assert server.stdout is not None
        name = f"X{server.stdout.readline().strip()}"
        (tmp_path / name).symlink_to(Path("/tmp/.X11-unix", name))
        yield tmp_path
        server.terminate()


def test_a_real_x_server_tells(x_display: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only to who knows its password."""
    since_s = since_x_input(x_display)
    assert since_s is not None and 0 <= since_s < 600
    monkeypatch.setenv("XAUTHORITY", str(x_display / "none"))
    assert since_x_input(x_display) is None


# -- A Wayland compositor ---------------------------------------------------------------------------


def event(sender: int, opcode: int, body: bytes = b"") -> bytes:
    return struct.pack("=II", sender, (8 + len(body)) << 16 | opcode) + body


def known(name: int, interface: bytes) -> bytes:
    """The event that names a global."""
    text = interface + b"\0"
    return event(2, 0, struct.pack("=II", name, len(text)) + text + bytes(-len(text) % 4) + struct.pack("=I", 1))


def test_a_compositor_says_when_nobody_is_there(tmp_path: Path) -> None:
    """Its side is played here, message by message: wl_display, wl_registry, ext-idle-notify-v1."""
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "wayland-0"))
        server.listen()
        notice = IdleNotice(tmp_path, 300)
        answers = known(1, b"wl_compositor") + known(7, b"wl_seat") + known(9, b"ext_idle_notifier_v1") + event(3, 0)
        accepted: list[socket.socket] = []

        def play() -> None:
            accepted.append(server.accept()[0])
            accepted[0].sendall(answers)

        thread = threading.Thread(target=play)
        thread.start()
        assert notice.since_input() == 0
        thread.join()
        (compositor,) = accepted
        compositor.sendall(event(6, 0))
        assert notice.since_input() == 300
        compositor.sendall(event(6, 1))
        assert notice.since_input() == 0
        asked = compositor.recv(4096)
        assert asked.endswith(event(5, 1, struct.pack("=III", 6, 300_000, 4)))
        compositor.close()
        assert notice.since_input() is None


def test_without_a_compositor_there_is_no_answer(tmp_path: Path) -> None:
    assert IdleNotice(tmp_path, 300).since_input() is None
