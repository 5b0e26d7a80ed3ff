"""Tests that members in one output folder keep out of each other's way."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gossip.loop.callbacks.shared_folder import own_folder, staged, taking_turns


def test_later_members_get_subfolders_until_the_folder_is_free(tmp_path: Path) -> None:
    with own_folder(tmp_path) as first:
        assert first == tmp_path
        with own_folder(tmp_path) as second, own_folder(tmp_path) as third:
            assert (second.name, third.name) == ("_member-2", "_member-3")
    with own_folder(tmp_path) as again:
        assert again == tmp_path
    assert not list(tmp_path.iterdir())


def test_members_that_take_turns_lose_no_update(tmp_path: Path) -> None:
    (count := tmp_path / "count").write_text("0")

    def add_one(_: int) -> None:
        with taking_turns(tmp_path):
            count.write_text(str(int(count.read_text()) + 1))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add_one, range(12)))
    assert count.read_text() == "12"


def test_staged_file_replaces_the_old_one_only_when_it_is_whole(tmp_path: Path) -> None:
    (file := tmp_path / "model").write_text("old")
    with pytest.raises(OSError, match="full"), staged(tmp_path) as stage:
        (stage / "model").write_text("ne")
        raise OSError("the disk is full")
    assert file.read_text() == "old"
    with staged(tmp_path) as stage:
        (stage / "model").write_text("new")
    assert file.read_text() == "new" and list(tmp_path.iterdir()) == [file]
