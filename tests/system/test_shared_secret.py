"""Tests swarms that form from a shared secret instead of tickets, as containers and batch jobs do."""

from __future__ import annotations

import shutil
import signal
import socket
from pathlib import Path

import pytest
from processes import Start, WriteSpec

QUICK, SLOW = {"PACED_STEP_S": "0.003"}, {"PACED_STEP_S": "0.05"}


@pytest.mark.slow
def test_a_swarm_begins_in_any_order_and_outlives_the_first_nodes_disk(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """The joiner starts before the founder listens. Then the founder is lost with its disk.

    Its replacement founds the same swarm, is found by the joiner, and downloads the model that was trained meanwhile.
    """
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 4)
    with socket.create_server(("127.0.0.1", 0)) as free:
        place = f"127.0.0.1:{free.getsockname()[1]}"
    spec = write_spec(train_samples=1_000_000)
    words = (spec, "--secret", secret, "--listen", f"tcp://{place}", "--shard", 0)
    other = start_node("--join", place, "--secret", secret, "--stay", "--shard", 1, name="other", **QUICK)
    other.wait_for_text("waits for the first node")
    first = start_node(*words, name="first", **QUICK)
    other.wait_for("status", 60.0, lambda event: event["members"] == 2 and event["progress"] > 0.05)
    first.process.kill()
    first.wait()
    shutil.rmtree(first.run)

    # So slow that it is found before it has trained 2 % of the run, after which it would keep its own model.
    again = start_node(*words, name="again", **SLOW)
    again.wait_for("far_behind", 60.0)
    again.wait_for("state_received", 60.0)
    assert again.all("started")[0]["key"] == other.all("link_up")[0]["peer"], "the key must be the same"

    assert start("stop", "--run", again.run, "--yes").wait() == 0
    # The run is over. With --stay the process keeps running, and does not train again after a restart.
    assert again.wait(180.0) == 0
    other.wait_for_text("waits to be stopped", 60.0)
    assert other.process.poll() is None
    other.process.send_signal(signal.SIGTERM)
    assert other.wait() == 0
    once_more = start_node("--join", place, "--secret", secret, "--stay", name="other")
    once_more.wait_for_text("waits to be stopped")
    once_more.process.send_signal(signal.SIGTERM)
    assert once_more.wait() == 0
