"""Tests the run folders of PyTorch programs: a stored save continues, and a new folder has the released keys.

test_stored.py reads the record of the finished program.
"""

import contextlib
import json
import sys
from pathlib import Path

import pytest

from gossip import open_run
from gossip.node.observe import read_events
from tests.released.archives import ANY_PORT
from tests.released.comparing import assert_events, assert_keys, changed_values
from tests.released.readers import gossip, plain, read_json
from tests.released.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("released"),
    pytest.mark.usefixtures("files", "long_loop_timeouts"),
    pytest.mark.parametrize("release", ["f66b3e0c"]),
]


@pytest.fixture(autouse=True)
def needs_torch() -> None:
    pytest.importorskip("torch")


def test_the_same_command_continues_from_the_weights_optimizer_and_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """The program has no checkpoint, and names no folder. Its progress includes the steps of a peer that is gone."""
    from tests.released.plain_loop import PlainLoop
    from tests.released.run_program import AT_STOP, STEPS, STOPPED_STEPS, join

    folder = Path("runs/stopped-program")
    saved, at_stop = read_json(folder / "member.json"), read_json(folder / AT_STOP)
    (folder / "member.json").write_text(json.dumps(saved | {"port": 0}))
    del at_stop["tensors"][0]["1.num_batches_tracked"]  # a run folder holds only the exchanged values
    monkeypatch.setattr(sys, "argv", ["train.py", "stop"])
    loop = PlainLoop("")
    with join(loop, name=folder.name, listen=ANY_PORT) as swarm:
        assert (swarm.folder, swarm.total_steps) == (folder.absolute(), STEPS["stop"])
        assert list(changed_values(at_stop["tensors"], loop.state()["tensors"])) == []
        assert swarm.progress == pytest.approx(at_stop["progress"], abs=1 / STEPS["stop"])
        loop.train(5)
        member = swarm.saved()
    assert (member.steps, member.node_key) == (STOPPED_STEPS + 5, saved["node_key"])
    assert member.swarm.swarm_id == saved["swarm"]["swarm_id"]
    assert {state["step"] for state in loop.state()["tensors"][1:]} == {STOPPED_STEPS + 5}


def test_a_new_run_keeps_the_keys_of_its_record(monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.released.torch_loop import Loop

    peer_events = "peer_changed", "peer_status", "peer_evaluated"
    for module in "node.peer_record", "swarm.protocol.reporting", "loop.measurements":
        monkeypatch.setattr(f"gossip.{module}.REPORT_EVERY_S", 0.1)
    monkeypatch.setenv("GOSSIP_MEMBER_NAME", "lab")
    first, second = Loop(), Loop()

    def has_recorded_the_peer() -> bool:
        for loop, member in (first, swarm), (second, peer):
            loop.train(1)
            member.log(loss=1.0, val_loss=2.0)
        logged = {event["event"] for event in read_events(Path("new/events.jsonl")) if {"loss", "values"} & set(event)}
        return logged >= {"status", "peer_status", "peer_evaluated"}

    with (
        contextlib.suppress(KeyboardInterrupt),
        first.join(steps=10**6, folder="new") as swarm,
        second.join(swarm.ticket, folder="peer") as peer,
    ):
        wait_until(has_recorded_the_peer, every_s=0.01, timeout_s=60)
        assert_keys("program-loop", plain({"status": swarm.status()}))
        raise KeyboardInterrupt  # both leave at once, without a vote
    events = list(read_events(Path("new/events.jsonl")))
    assert_events(events, *peer_events)
    assert events[0]["node"] == "lab"
    assert_keys("program-run.json", read_json("new/run.json"))
    assert_keys("program-status", gossip("status", "new"))
    run = open_run("new")
    assert_keys("program-open_run", plain({"nodes": run.nodes, "moments": run.moments()}))
