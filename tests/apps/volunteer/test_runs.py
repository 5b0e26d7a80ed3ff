"""Tests how a volunteer lists, chooses and remembers runs."""

import time
from dataclasses import replace
from pathlib import Path

import pytest
from lent_machine import publish

from gossip.apps.volunteer.runs import OpenRun, RunStore, available_runs, choose, describe_shortfall, run_source_id
from gossip.errors import GossipError, NetworkError
from gossip.swarm.net.tickets import mint

BIRDS = OpenRun(id="01" * 8, title="Birds", hours_saved=2.0)
BEARS = OpenRun(id="02" * 8, title="Bears", hours_saved=8.0, memory_bytes=2_000, disk_bytes=5_000)


def ticket(key: int = 1) -> str:
    return mint(bytes([key]) * 32, [("127.0.0.1:7700", bytes(32))], now=time.time()).text()


def test_choose_picks_the_fitting_run_with_most_hours_saved() -> None:
    """A run that was joined before takes precedence."""
    assert choose([BIRDS, BEARS], [], memory=2_000, disk=5_000) == BEARS
    assert choose([BIRDS, BEARS], [], memory=1_999, disk=5_000) == BIRDS
    assert choose([BIRDS, BEARS], [], memory=2_000, disk=4_999) == BIRDS
    assert choose([BIRDS, BEARS], [BIRDS], memory=2_000, disk=5_000) == BIRDS
    assert choose([BEARS], [], memory=0, disk=0) is None


def test_shortfall_names_what_to_free() -> None:
    large = replace(BEARS, memory_bytes=3 * 10**9, disk_bytes=40 * 10**9)
    larger = replace(large, memory_bytes=64 * 10**9)
    assert describe_shortfall([larger, large], 10**9, 10**10) == "free 2.0 GB of memory and free 30.0 GB of disk space"
    assert describe_shortfall([large], 10**9, 10**11) == "free 2.0 GB of memory"


def test_available_runs_skips_unjoinable_entries(tmp_path: Path) -> None:
    """Runs that need the member's own data are skipped, and so are entries with a broken ticket."""
    publish(tmp_path, ticket(1), title="Bears")
    publish(tmp_path, ticket(2), needs_own_data=True)
    publish(tmp_path, "ABCDEFG")
    (run,) = available_runs(str(tmp_path))
    # A day of help, divided among the run's 3 members, saves 8 hours.
    assert (run.title, run.hours_saved, run.memory_bytes, run.disk_bytes) == ("Bears", 8, 1, 2)
    assert available_runs(ticket(1))[0].id == run.id


def test_long_ticket_is_not_mistaken_for_a_folder(tmp_path: Path) -> None:
    """The ticket is longer than a file name may be."""
    seeds = [(f"10.0.0.{number}:7700", bytes(32)) for number in range(8)]
    long_ticket = mint(bytes(32), seeds, now=time.time()).text()
    assert len(long_ticket) > 400 and available_runs(long_ticket)[0].ticket == long_ticket


def test_invalid_address_raises_a_clear_error(tmp_path: Path) -> None:
    with pytest.raises(NetworkError, match="this is not a ticket"):
        available_runs("birds")
    for address in (str(tmp_path / "nowhere"), "host.example", "host.example:8080"):
        with pytest.raises(GossipError, match=r"expected a folder|no such folder"):
            available_runs(address)


def test_run_store_remembers_joined_runs_by_source(tmp_path: Path) -> None:
    """The ticket is a secret, so it is not saved with the metadata."""
    store = RunStore(tmp_path)
    store.save(replace(BIRDS, ticket=ticket()), "https://here/")
    assert store.joined_runs("https://here/") == []  # the node has not joined yet
    store.run_path(BIRDS).mkdir()
    (store.run_path(BIRDS) / "run.json").touch()
    assert store.joined_runs("https://here/") == [BIRDS] and store.joined_runs("https://there/") == []
    store.save(BIRDS, "https://here/", is_over=True)
    assert store.joined_runs("https://here/") == [replace(BIRDS, is_over=True)]
    (tmp_path / f"{BIRDS.id}.json").write_text("[]")
    assert store.joined_runs("https://here/") == []
    assert run_source_id("https://here/?key=secret") == "https://here/"
    assert run_source_id(ticket()) == available_runs(ticket())[0].id
