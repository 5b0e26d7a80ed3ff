"""Tests how a volunteer lists, chooses and remembers runs."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest
from lent_machine import publish

from gossip.apps.volunteer.runs import OpenRun, RunStore, choose, offered, room_missing, source_of
from gossip.errors import GossipError, NetworkError
from gossip.net.tickets import mint

BIRDS = OpenRun(id="01" * 8, title="Birds", hours_saved=2.0)
BEARS = OpenRun(id="02" * 8, title="Bears", hours_saved=8.0, memory_bytes=2_000, disk_bytes=5_000)


def ticket(key: int = 1) -> str:
    return mint(bytes([key]) * 32, [("127.0.0.1:7700", bytes(32))], now=time.time()).text()


def test_the_one_that_it_helps_most_and_has_room_for() -> None:
    """A run that was joined before takes precedence."""
    assert choose([BIRDS, BEARS], [], memory=2_000, disk=5_000) == BEARS
    assert choose([BIRDS, BEARS], [], memory=1_999, disk=5_000) == BIRDS
    assert choose([BIRDS, BEARS], [], memory=2_000, disk=4_999) == BIRDS
    assert choose([BIRDS, BEARS], [BIRDS], memory=2_000, disk=5_000) == BIRDS
    assert choose([BEARS], [], memory=0, disk=0) is None


def test_who_has_no_room_is_told_what_to_free() -> None:
    large = replace(BEARS, memory_bytes=3 * 10**9, disk_bytes=40 * 10**9)
    larger = replace(large, memory_bytes=64 * 10**9)
    assert room_missing([larger, large], 10**9, 10**10) == "free 2.0 GB of memory and free 30.0 GB of disk space"
    assert room_missing([large], 10**9, 10**11) == "free 2.0 GB of memory"


def test_a_directory_lists_what_strangers_can_help(tmp_path: Path) -> None:
    """Runs that need the member's own data are skipped, and so are entries with a broken ticket."""
    publish(tmp_path, ticket(1), title="Bears")
    publish(tmp_path, ticket(2), needs_own_data=True)
    publish(tmp_path, "ABCDEFG")
    (found,) = offered(str(tmp_path))
    assert (found.title, found.hours_saved, found.memory_bytes, found.disk_bytes) == ("Bears", 8, 1, 2)
    assert offered(ticket(1))[0].id == found.id


def test_a_ticket_with_many_members_is_no_folder(tmp_path: Path) -> None:
    """The ticket is longer than a file name may be."""
    seeds = [(f"10.0.0.{number}:7700", bytes(32)) for number in range(8)]
    long = mint(bytes(32), seeds, now=time.time()).text()
    assert len(long) > 400 and offered(long)[0].ticket == long


def test_what_is_no_address_is_refused_in_one_line(tmp_path: Path) -> None:
    with pytest.raises(NetworkError, match="this is not a ticket"):
        offered("birds")
    for address in (str(tmp_path / "nowhere"), "host.example", "host.example:8080"):
        with pytest.raises(GossipError, match=r"expected a folder|no such folder"):
            offered(address)


def test_it_remembers_what_it_joined_and_where_it_found_it(tmp_path: Path) -> None:
    """The ticket is a secret, so it is not saved with the metadata."""
    folder = RunStore(tmp_path)
    folder.keep(replace(BIRDS, ticket=ticket()), "https://here/")
    assert folder.begun("https://here/") == []  # the node has not joined yet
    folder.path_of(BIRDS).mkdir()
    (folder.path_of(BIRDS) / "run.json").touch()
    assert folder.begun("https://here/") == [BIRDS] and folder.begun("https://there/") == []
    folder.keep(BIRDS, "https://here/", is_over=True)
    assert folder.begun("https://here/") == [replace(BIRDS, is_over=True)]
    (tmp_path / f"{BIRDS.id}.json").write_text("[]")
    assert folder.begun("https://here/") == []
    assert source_of("https://here/?key=secret") == "https://here/"
    assert source_of(ticket()) == offered(ticket())[0].id
