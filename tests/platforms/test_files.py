"""Tests that files, locks and folders behave the same on all operating systems."""

import os
from pathlib import Path

import pytest

from gossip.errors import cause
from gossip.node.observe import EventFile, read_events
from gossip.node.pidfile import PidFile, running_pid
from gossip.platforms import IS_WINDOWS, files, folders
from gossip.platforms.locks import Lock
from gossip.swarm.identity.key_files import create_secret, read_secret
from gossip.util.atomic_files import write_atomically

on_windows = pytest.mark.skipif(not IS_WINDOWS, reason="needs Windows or Wine")


def test_bytes_are_not_translated_and_an_open_file_can_be_renamed(tmp_path: Path) -> None:
    fd = files.open_descriptor(tmp_path / "log", os.O_RDWR | os.O_CREAT)
    os.write(fd, b"a\n\x1a\r\n")
    (tmp_path / "log").rename(tmp_path / "older")
    assert files.read_at(fd, 9, 1) == b"\n\x1a\r\n"
    os.close(fd)


def test_locked_file_can_be_read_but_not_locked(tmp_path: Path) -> None:
    with PidFile(tmp_path):
        assert running_pid(tmp_path) == os.getpid()
        with pytest.raises(BlockingIOError):
            Lock(files.open_descriptor(tmp_path / "node.pid", os.O_RDWR))
    assert running_pid(tmp_path) == 0 and not list(tmp_path.iterdir())


def test_replacing_waits_for_a_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "run.json"
    write_atomically(path, b"old")
    with path.open("rb") as reader:
        monkeypatch.setattr("time.sleep", lambda seconds: reader.close())
        write_atomically(path, b"new")
    assert path.read_bytes() == b"new"


@on_windows
def test_replacing_an_open_file_fails_and_keeps_its_contents(tmp_path: Path) -> None:
    path = tmp_path / "classes.csv"
    write_atomically(path, b"old")
    with path.open("rb"), pytest.raises(PermissionError, match="open in another program"):
        write_atomically(path, b"new")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]


@pytest.mark.parametrize("held", ["events.jsonl", "events.1.jsonl"])
def test_no_event_is_lost_while_a_reader_blocks_rotation(tmp_path: Path, held: str) -> None:
    """`held` is the log file that the reader keeps open. Windows cannot rename that file meanwhile."""
    log = EventFile(tmp_path / "events.jsonl", bytes_max=80)
    lines = [f'{{"t":{number},"node":"a","event":"status"}}\n' for number in range(6)]
    for line in lines[:4]:
        log.write(line)
    with (tmp_path / held).open("rb"):
        log.write(lines[4])
    log.write(lines[5])
    log.close()
    assert [event["t"] for event in read_events(tmp_path / "events.jsonl")] == list(range(6))


def test_key_file_is_private(tmp_path: Path) -> None:
    create_secret(tmp_path / "node.key", "head", bytes(32))
    assert files.is_private(tmp_path / "node.key")
    assert not files.is_private(Path(os.environ["WINDIR"], "win.ini") if IS_WINDOWS else Path("/etc/passwd"))


@on_windows
def test_copied_key_becomes_private(tmp_path: Path) -> None:
    path = tmp_path / "node.key"
    path.write_text("head" + "00" * 32)
    assert read_secret(path, "head", "a key") == bytes(32)
    assert files.is_private(path)


@pytest.mark.parametrize(
    ("name", "portable"),
    [("aux", "aux_"), ("CON.v2", "CON_.v2"), ("com1", "com1_"), ("v1.", "v1._"), ("conifers", "conifers")],
)
def test_portable_name_escapes_reserved_names(name: str, portable: str, tmp_path: Path) -> None:
    (tmp_path / files.portable_name(name)).mkdir()
    assert [path.name for path in tmp_path.iterdir()] == [portable]


def test_long_path_is_written(tmp_path: Path) -> None:
    path = tmp_path / ("é" * 80) / ("b " * 90 + ".csv")
    write_atomically(path, b"far")
    assert files.long_path(path).read_bytes() == b"far"


@on_windows
def test_windows_long_paths_and_path_errors() -> None:
    assert str(files.long_path(Path("D:/a/../b"), always=True)) == r"\\?\D:\b"
    assert str(files.long_path(Path(r"\\nas\photos\cats"), always=True)) == r"\\?\UNC\nas\photos\cats"
    assert cause(OSError(22, "Invalid", r"C:\runs\what?")) == "Windows does not allow the name what?"
    assert cause(OSError(2, "Missing", r"\\?\C:\runs")) == "Missing"
    assert "260 characters" in cause(OSError(2, "Missing", "C:\\" + "a" * 260))


def test_placeholder_folder_cannot_be_created() -> None:
    with pytest.raises(OSError):
        files.NOWHERE.mkdir(parents=True)


def test_user_folders_follow_platform_conventions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "HOME": tmp_path,
        "LOCALAPPDATA": tmp_path,
        "XDG_CONFIG_HOME": "",
        "XDG_STATE_HOME": "",
    }.items():
        monkeypatch.setenv(name, str(value))
    names = (
        "gossip/cache gossip/config gossip/state" if IS_WINDOWS else ".cache/gossip .config/gossip .local/state/gossip"
    )
    assert [folders.user_cache(), folders.user_config(), folders.user_state()] == [tmp_path / n for n in names.split()]
