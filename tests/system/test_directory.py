"""Tests publishing a training run in a directory (a public list of runs), and joining the run from its entry."""

import socket
from pathlib import Path

import pytest
from node_inputs import Start, WriteSpec

from gossip.apps.directory.client import trainings
from harness.live.processes import ENDLESS, wait_until


@pytest.mark.slow
def test_published_run_can_be_listed_joined_and_removed(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """The run is published to a folder and to a server. Its entry is enough to join, and is removed at the end."""
    first = start_node(write_spec(train_samples=150_000), name="first")
    first.wait_for("evaluated", 90.0)
    # The run was configured to be short, so that its first evaluation came early. Now extend it to outlast the test.
    assert start("set", f"samples={ENDLESS}", "--run", first.run).wait(60.0) == 0
    (tmp_path / "board").mkdir()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    board = start("directory", "board", "--port", port, "--key", "board.key", name="board-server")
    address = board.wait_for_text("http://")
    args = ("publish", first.run, "--title", "Digits", "--json")
    publication = start(*args, "--into", "public", "--into", f"http://{address}").result()
    assert publication["id"]
    for location in (str(tmp_path / "public"), f"http://{address}"):
        (entry,) = trainings(location)
        assert (entry.title, entry.members, entry.classes) == ("Digits", 1, 10)
        assert entry.accuracy is not None and entry.memory_bytes > 1e8
    newcomer = start_node("--join", entry.ticket, name="stranger")
    newcomer.wait_for("exchange_mixed", 60.0)
    refresher = start(*args, "--into", "public", "--keep", "--valid", "15 s", name="keeps")
    refresher.wait_for_text("published in")
    wait_until(
        lambda: any(
            listing.members == 2 and listing.upload_bytes_per_s for listing in trainings(str(tmp_path / "public"))
        ),
        60.0,
        "the entry is kept fresh",
    )
    assert start("stop", "--run", first.run, "--yes").wait() == 0
    assert refresher.result(60.0)["id"] == publication["id"]
    assert trainings(str(tmp_path / "public")) == []
    assert start("publish", first.run, "--remove", "--into", f"http://{address}").wait() == 0
    assert trainings(f"http://{address}") == []


@pytest.mark.slow
def test_kept_entry_of_a_crashed_run_is_withdrawn_at_once(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """The next regular refresh would come after ten minutes."""
    node = start_node(write_spec(), name="first")
    node.wait_for("status", 90.0)
    start("publish", node.run, "--title", "Digits", "--into", "public", "--keep").wait_for_text("published in")
    assert trainings(str(tmp_path / "public"))
    node.close()
    wait_until(lambda: not trainings(str(tmp_path / "public")), 60.0, "the entry is withdrawn")
