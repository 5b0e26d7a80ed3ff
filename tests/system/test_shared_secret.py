"""Tests runs whose nodes join with a shared secret and an address, as containers and batch jobs do."""

import shutil
import signal
import socket
from pathlib import Path

import pytest
from node_inputs import Start, WriteSpec

FAST_STEPS = {"PACED_STEP_S": "0.003"}
SLOW_STEPS = {"PACED_STEP_S": "0.05"}


@pytest.mark.slow
def test_swarm_starts_in_any_order_and_survives_losing_the_founders_disk(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """The joiner starts before the first node (the founder). Later the founder is killed and its files are deleted.

    A replacement derives the same identity from the secret. The joiner reconnects to it, and the replacement downloads
    the joiner's trained model.
    """
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 4)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    spec = write_spec(train_samples=1_000_000)
    founder_args = (spec, "--secret", secret, "--listen", f"tcp://{address}", "--shard", 0)
    joiner = start_node("--join", address, "--secret", secret, "--stay", "--shard", 1, name="other", **FAST_STEPS)
    joiner.wait_for_text("waiting for the first node")
    first = start_node(*founder_args, name="first", **FAST_STEPS)
    joiner.wait_for("status", 60.0, lambda event: event["members"] == 2 and event["progress"] > 0.05)
    first.process.kill()
    first.wait()
    shutil.rmtree(first.run)

    # The replacement trains slowly, so that the joiner reconnects before the replacement has done 2% of the run. Beyond
    # that point, the replacement would keep its own model instead of downloading the joiner's.
    replacement = start_node(*founder_args, name="again", **SLOW_STEPS)
    replacement.wait_for("far_behind", 60.0)
    replacement.wait_for("state_received", 60.0)
    assert replacement.all("started")[0]["key"] == joiner.all("link_up")[0]["peer"], "the key must be the same"

    assert start("stop", "--run", replacement.run, "--yes").wait() == 0
    # The run is over. With --stay the process keeps running, and does not train again after a restart.
    assert replacement.wait(180.0) == 0
    joiner.wait_for_text("this node is idle until it is stopped", 60.0)
    assert joiner.process.poll() is None
    joiner.process.send_signal(signal.SIGTERM)
    assert joiner.wait() == 0
    restarted_joiner = start_node("--join", address, "--secret", secret, "--stay", name="other")
    restarted_joiner.wait_for_text("this node is idle until it is stopped")
    restarted_joiner.process.send_signal(signal.SIGTERM)
    assert restarted_joiner.wait() == 0
