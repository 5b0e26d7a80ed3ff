"""Tests swarms that form from a shared secret instead of tickets, as containers and batch jobs do."""

from __future__ import annotations

import shutil
import signal
import socket
from pathlib import Path

import pytest
from node_inputs import Start, WriteSpec

FAST_STEPS, SLOW_STEPS = {"PACED_STEP_S": "0.003"}, {"PACED_STEP_S": "0.05"}


@pytest.mark.slow
def test_swarm_starts_in_any_order_and_survives_losing_the_founders_disk(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """The joiner starts before the founder listens. Then the founder is lost with its disk.

    Its replacement founds the same swarm, is found by the joiner, and downloads the model that was trained meanwhile.
    """
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 4)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    spec = write_spec(train_samples=1_000_000)
    founder_args = (spec, "--secret", secret, "--listen", f"tcp://{address}", "--shard", 0)
    joiner = start_node("--join", address, "--secret", secret, "--stay", "--shard", 1, name="other", **FAST_STEPS)
    joiner.wait_for_text("waits for the first node")
    first = start_node(*founder_args, name="first", **FAST_STEPS)
    joiner.wait_for("status", 60.0, lambda event: event["members"] == 2 and event["progress"] > 0.05)
    first.process.kill()
    first.wait()
    shutil.rmtree(first.run)

    # So slow that it is found before it has trained 2 % of the run, after which it would keep its own model.
    replacement = start_node(*founder_args, name="again", **SLOW_STEPS)
    replacement.wait_for("far_behind", 60.0)
    replacement.wait_for("state_received", 60.0)
    assert replacement.all("started")[0]["key"] == joiner.all("link_up")[0]["peer"], "the key must be the same"

    assert start("stop", "--run", replacement.run, "--yes").wait() == 0
    # The run is over. With --stay the process keeps running, and does not train again after a restart.
    assert replacement.wait(180.0) == 0
    joiner.wait_for_text("waits to be stopped", 60.0)
    assert joiner.process.poll() is None
    joiner.process.send_signal(signal.SIGTERM)
    assert joiner.wait() == 0
    restarted_joiner = start_node("--join", address, "--secret", secret, "--stay", name="other")
    restarted_joiner.wait_for_text("waits to be stopped")
    restarted_joiner.process.send_signal(signal.SIGTERM)
    assert restarted_joiner.wait() == 0
