"""Tests reading a folder of entries, exporting it as a static site, and following its changes.

`trainings` returns the runs that a directory lists.
"""

import time
from pathlib import Path

import pytest
from entries import HOUR, NOW, OTHER_KEY, entry, signed_bytes, signed_dict, write_entries

from gossip.apps.directory.client import trainings
from gossip.apps.directory.static import write
from gossip.apps.directory.store import EntryStore, open_entries_json
from gossip.errors import PeerError, SpecError


def test_folder_listing_skips_invalid_entries(tmp_path: Path) -> None:
    """Each skipped entry is reported. Of two entries for one run, the newer wins."""
    now = time.time()
    write_entries(tmp_path, entry(now), entry(now + 1, title="Later"))
    (tmp_path / "old.json").write_bytes(signed_bytes(entry(now - 2 * HOUR), OTHER_KEY))
    (tmp_path / "odd.json").write_text("[" * 100_000)
    (tmp_path / "notes.txt").write_text("mine")
    messages: list[str] = []
    assert [run.title for run in trainings(str(tmp_path), say=messages.append)] == ["Later"]
    assert sorted(line[:28] for line in messages) == ["left out odd.json: unreadabl", "left out old.json: old: its "]
    with pytest.raises(SpecError, match="no such folder"):
        trainings(str(tmp_path / "none"))


def test_static_export_round_trips(tmp_path: Path) -> None:
    """An export can itself be read and exported again."""
    now = time.time()
    for source, copy in (("a", "b"), ("b", "c")):
        (tmp_path / source).mkdir(exist_ok=True)
        write_entries(tmp_path / "a", entry(now, swarm="01" * 8), entry(now, swarm="02" * 8))
        store = EntryStore(tmp_path / source)
        assert store.rescan(now) == []
        assert write(store.entries, tmp_path / copy, now) == 2
    assert len(trainings(str(tmp_path / "c"))) == 2
    assert (tmp_path / "b" / "list").read_bytes() == (tmp_path / "c" / "list").read_bytes()


def test_rescan_detects_changed_and_deleted_files(tmp_path: Path) -> None:
    store = EntryStore(tmp_path)
    write_entries(tmp_path, entry(title="One"))
    store.rescan(NOW)
    before = store.entries
    store.rescan(NOW)
    assert store.entries is before, "nothing had changed"
    write_entries(tmp_path, entry(title="Another"))
    store.rescan(NOW)
    assert [signed_entry.entry.title for signed_entry in store.entries.values()] == ["Another"]
    (tmp_path / "0.json").unlink()
    store.rescan(NOW)
    assert store.entries == {}


def test_older_entry_cannot_replace_a_newer_one(tmp_path: Path) -> None:
    """Anybody could replay an old entry, which may name members that have left."""
    store = EntryStore(tmp_path)
    store.add(signed_dict(entry(NOW + 1, title="New")), NOW)
    with pytest.raises(PeerError, match="old: a later entry"):
        store.add(signed_dict(entry(NOW, title="Earlier")), NOW)
    reopened = EntryStore(tmp_path)
    assert reopened.rescan(NOW) == []
    assert [signed_entry.entry.title for signed_entry in reopened.entries.values()] == ["New"]


def test_expired_entry_still_supersedes_an_older_one(tmp_path: Path) -> None:
    """The newer entry is valid for a minute, while the older one would be valid for an hour."""
    store = EntryStore(tmp_path)
    older_entry = entry(NOW)
    store.add(signed_dict(older_entry), NOW)
    store.add(signed_dict(entry(NOW + 1, expires=NOW + 60)), NOW)
    reopened = EntryStore(tmp_path)
    for instance in (store, reopened):
        instance.rescan(NOW + 90)
        with pytest.raises(PeerError, match="old: a later entry"):
            instance.add(signed_dict(older_entry), NOW + 90)
    assert open_entries_json(reopened.entries, NOW + 90) == b"[]"
