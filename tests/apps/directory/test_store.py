"""Tests reading a folder of entries, exporting it as a static site, and following its changes."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from entries import HOUR, NOW, OTHER, entry, fill, said, text

from gossip.apps.directory.client import trainings
from gossip.apps.directory.static import write
from gossip.apps.directory.store import EntryStore, open_list
from gossip.errors import PeerError, SpecError


def test_a_folder_is_a_directory(tmp_path: Path) -> None:
    """Each skipped entry is reported. Of two entries for one run, the newer wins."""
    now = time.time()
    fill(tmp_path, entry(now), entry(now + 1, title="Later"))
    (tmp_path / "old.json").write_bytes(text(entry(now - 2 * HOUR), OTHER))
    (tmp_path / "odd.json").write_text("[" * 100_000)
    (tmp_path / "notes.txt").write_text("mine")
    told: list[str] = []
    assert [each.title for each in trainings(str(tmp_path), say=told.append)] == ["Later"]
    assert sorted(line[:28] for line in told) == ["left out odd.json: unreadabl", "left out old.json: old: its "]
    with pytest.raises(SpecError, match="no such folder"):
        trainings(str(tmp_path / "none"))


def test_plain_files_are_as_good_as_the_folder(tmp_path: Path) -> None:
    """An export can itself be read and exported again."""
    now = time.time()
    for source, copy in (("a", "b"), ("b", "c")):
        (tmp_path / source).mkdir(exist_ok=True)
        fill(tmp_path / "a", entry(now, swarm="01" * 8), entry(now, swarm="02" * 8))
        store = EntryStore(tmp_path / source)
        assert store.rescan(now) == []
        assert write(store.entries, tmp_path / copy, now) == 2
    assert len(trainings(str(tmp_path / "c"))) == 2
    assert (tmp_path / "b" / "list").read_bytes() == (tmp_path / "c" / "list").read_bytes()


def test_what_changes_is_read_again(tmp_path: Path) -> None:
    store = EntryStore(tmp_path)
    fill(tmp_path, entry(title="One"))
    store.rescan(NOW)
    before = store.entries
    store.rescan(NOW)
    assert store.entries is before, "nothing had changed"
    fill(tmp_path, entry(title="Another"))
    store.rescan(NOW)
    assert [kept.entry.title for kept in store.entries.values()] == ["Another"]
    (tmp_path / "0.json").unlink()
    store.rescan(NOW)
    assert store.entries == {}


def test_an_earlier_entry_does_not_come_back(tmp_path: Path) -> None:
    """Anybody could replay an old entry, which may name members that have left."""
    store = EntryStore(tmp_path)
    store.add(said(entry(NOW + 1, title="New")), NOW)
    with pytest.raises(PeerError, match="old: a later one"):
        store.add(said(entry(NOW, title="Earlier")), NOW)
    again = EntryStore(tmp_path)
    assert again.rescan(NOW) == []
    assert [kept.entry.title for kept in again.entries.values()] == ["New"]


def test_what_was_taken_back_stays_away(tmp_path: Path) -> None:
    """The newer entry is valid for a minute, while the older one would be valid for an hour."""
    store, before = EntryStore(tmp_path), entry(NOW)
    store.add(said(before), NOW)
    store.add(said(entry(NOW + 1, expires=NOW + 60)), NOW)
    again = EntryStore(tmp_path)
    for each in (store, again):
        each.rescan(NOW + 90)
        with pytest.raises(PeerError, match="old: a later one"):
            each.add(said(before), NOW + 90)
    assert open_list(again.entries, NOW + 90) == b"[]"
