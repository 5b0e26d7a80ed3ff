"""Tests of writing, rotating and reading the event log, and of atomic file writes."""

import contextlib
import errno
import os
import stat
from pathlib import Path

import pytest

from gossip.node.history import Event, older_files, parse_event
from gossip.node.observe import EVENTS_PER_S_MAX, EventFile, EventLog, read_events
from gossip.util.atomic_files import write_atomically


class RecordingConsole:
    """A console that records its messages and events."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.events: list[Event] = []

    def say(self, line: str) -> None:
        self.lines.append(line)

    def on_event(self, event: Event) -> None:
        self.events.append(event)


def test_event_is_flushed_immediately(tmp_path: Path) -> None:
    console = RecordingConsole()
    with (tmp_path / "events.jsonl").open("a") as stream:
        EventLog(stream, "n1", lambda: 12.34567, console)("training", {"progress": 0.5})
        assert list(read_events(tmp_path / "events.jsonl")) == console.events
    assert console.events == [{"t": 12.3457, "node": "n1", "event": "training", "progress": 0.5}]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a POSIX system with /dev/full")
def test_full_disk_is_reported_once_and_does_not_raise() -> None:
    """Events that cannot be written are counted, and still reach the console."""
    console = RecordingConsole()
    stream = Path("/dev/full").open("a")  # noqa: SIM115 - closing it fails too
    observe = EventLog(stream, "n1", lambda: 1.0, console)
    for step in range(5):
        observe("status", {"step": step})
    assert len(console.lines) == 1
    assert "cannot write events any more" in console.lines[0]
    assert "No space left" in console.lines[0]
    assert observe.dropped == 5
    assert [event["step"] for event in console.events] == [0, 1, 2, 3, 4]
    with contextlib.suppress(OSError):
        stream.close()


def test_a_line_cut_short_by_a_crash_is_skipped(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text('{"t":1,"node":"a","event":"x"}\n{"t":2,"node":"a","ev')
    assert [event["t"] for event in read_events(path)] == [1]


@pytest.mark.parametrize("line", ["", "null", "3", "[]", "{}", '{"event":"x"}', '{"node":"x"}', "\x00"])
def test_parse_event_returns_none_for_invalid_line(line: str) -> None:
    assert parse_event(line) is None


def test_failed_atomic_write_keeps_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "model"
    write_atomically(path, b"old")

    def fail(fd: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.fsync", fail)
    with pytest.raises(OSError, match="No space"):
        write_atomically(path, b"new")
    assert path.read_bytes() == b"old"
    assert [entry.name for entry in tmp_path.iterdir()] == ["model"]


def test_frequent_event_is_rate_limited_and_counted(tmp_path: Path) -> None:
    """An event that occurs very often must not fill the disk. Events with other names are not affected."""
    console = RecordingConsole()
    seconds = iter([1.0] * (EVENTS_PER_S_MAX + 5) + [1.5, 2.0, 2.1])
    with (tmp_path / "events.jsonl").open("a") as stream:
        observe = EventLog(stream, "n1", lambda: next(seconds), console)
        for _ in range(EVENTS_PER_S_MAX + 5):
            observe("frames_dropped", {})
        observe("status", {})
        observe("frames_dropped", {})
        observe("frames_dropped", {})
    names = [event["event"] for event in read_events(tmp_path / "events.jsonl")]
    assert names == ["frames_dropped"] * EVENTS_PER_S_MAX + ["status"] + ["frames_dropped"] * 2
    assert [event.get("left_out") for event in console.events[-2:]] == [5, None]


def test_programs_evaluation_is_not_crowded_out_by_the_nodes_own(tmp_path: Path) -> None:
    with (tmp_path / "events.jsonl").open("a") as stream:
        observe = EventLog(stream, "n1", lambda: 1.0, RecordingConsole())
        for _ in range(EVENTS_PER_S_MAX + 5):
            observe("evaluated", {"looked_at": 0})
        observe("evaluated", {"eval_loss": 0.5})
    assert list(read_events(tmp_path / "events.jsonl"))[-1]["eval_loss"] == 0.5


def test_log_rotation_keeps_three_files(tmp_path: Path) -> None:
    """The three files are read as one log. Each file starts with the `started` event that holds the node's key."""
    path = tmp_path / "events.jsonl"
    file = EventFile(path, bytes_max=2_000)
    observe = EventLog(file, "n1", iter(range(10_000)).__next__, RecordingConsole())
    observe("started", {"key": "aa"})
    for step in range(200):
        observe("status", {"step": step})
    file.close()
    sizes = [log_file.stat().st_size for log_file in (*older_files(path), path)]
    assert len(list(tmp_path.iterdir())) == 3
    assert max(sizes[1:]) <= 2_000  # the oldest file holds all earlier ones, thinned by count and not by size
    steps = [event["step"] for event in read_events(path) if event["event"] == "status"]
    assert steps == list(range(200))
    for log_file in (*older_files(path), path):
        assert next(read_events(log_file, with_older=False))["key"] == "aa"


def test_reopened_log_starts_new_line_after_truncated_one(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text('{"t":1,"node":"a","event":"x"}\n{"t":2,"node":"a","ev')
    file = EventFile(path)
    EventLog(file, "a", lambda: 3.0, RecordingConsole())("y", {})
    file.close()
    assert [event["event"] for event in read_events(path)] == ["x", "y"]
    assert [event["event"] for event in read_events(path, names=("y", "z"))] == ["y"]


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.ENOSYS])
def test_atomic_write_tolerates_unsupported_directory_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """Some shared and network file systems can sync only files, and runs must work there."""
    real_fsync = os.fsync

    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(number, os.strerror(number))
        real_fsync(fd)

    monkeypatch.setattr(os, "fsync", fsync)
    write_atomically(tmp_path / "model", b"new")
    assert (tmp_path / "model").read_bytes() == b"new"


@pytest.mark.posix("fsync of folders")
def test_atomic_write_raises_on_directory_fsync_io_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        write_atomically(tmp_path / "model", b"new")
