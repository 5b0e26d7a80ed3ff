"""Tests publishing a run to a directory of runs, and joining it from there."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from processes import ENDLESS, Start, WriteSpec, wait_until

from gossip.apps.directory.client import trainings


@pytest.mark.slow
def test_from_the_owner_to_a_stranger(start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The run is published to a folder and to a server. Its entry suffices to join, and goes when the run ends."""
    first = start_node(write_spec(train_samples=300_000), name="first")
    first.wait_for("evaluated", 90.0)
    # The run began short, so that its first evaluation came early. Now extend it to outlast the test.
    assert start("set", f"samples={ENDLESS}", "--run", first.run).wait(60.0) == 0
    (tmp_path / "board").mkdir()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    board = start("directory", "board", "--port", port, "--key", "board.key", name="board-server")
    address = board.wait_for_text("http://")
    words = ("publish", first.run, "--title", "Digits", "--json")
    told = start(*words, "--into", "public", "--into", f"http://{address}").result()
    assert told["id"]
    for place in (str(tmp_path / "public"), f"http://{address}"):
        (found,) = trainings(place)
        assert (found.title, found.members, found.classes) == ("Digits", 1, 10)
        assert found.accuracy is not None and found.memory_bytes > 1e8
    stranger = start_node("--join", found.ticket, name="stranger")
    stranger.wait_for("exchange_mixed", 60.0)
    keeps = start(*words, "--into", "public", "--keep", "--valid", "30 s", name="keeps")
    keeps.wait_for_text("published in")
    wait_until(
        lambda: any(each.members == 2 and each.upload_bytes_per_s for each in trainings(str(tmp_path / "public"))),
        60.0,
        "the entry is kept fresh",
    )
    assert start("stop", "--run", first.run, "--yes").wait() == 0
    assert keeps.result(60.0)["id"] == told["id"]
    assert trainings(str(tmp_path / "public")) == []
    assert start("publish", first.run, "--remove", "--into", f"http://{address}").wait() == 0
    assert trainings(f"http://{address}") == []
