"""Tests that nodes and PyTorch loops from earlier releases resume with their full state and their keys.

`release` is the git commit that wrote the files, and `recorded_answers(release)` holds the values that it read from
them. `assert_keys` checks that an output still has its released JSON keys.
"""

import json
import os
import re
import time
from pathlib import Path
from typing import Any

import pytest

from gossip.builtin.training.trainer import Trainer, TrainerState
from gossip.errors import GossipError
from tests.released.archives import RELEASES, recorded_answers
from tests.released.comparing import assert_events, assert_keys, changed_values
from tests.released.nodes import resumed
from tests.released.readers import answer, board_client, gossip, plain, read_json

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released"), pytest.mark.usefixtures("files", "slow_steps")]

# Each entry is a release, and the name of a stored run of two members. In the runs named "own", each member has its own
# data.
TWO_MEMBER_RUNS = [
    ("57cecc6", "stopped"),
    ("8b88276", "stopped"),
    ("b820ec1", "own"),
    ("b17fee4", "own"),
    ("b17fee4", "stopped"),
    ("a4f7bdc", "own"),
    ("6f590ca9", "own"),
    ("dfcc36a8", "stopped"),
    ("f66b3e0c", "stopped"),
]
# These fields may differ after restoring. `seen_at` is deliberately reset (mixing/trust.py). The other two fields
# belong to heuristics that no longer exist.
NOT_RESTORED = re.compile(r"/counters/policy/(alignment|(low_rank_)?trust/peers/\d+/1/(seen_at|is_proven)):")


@pytest.fixture
def restored(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The state of each trainer directly after it has restored a checkpoint."""
    states = []
    restore = Trainer.restore

    def restore_and_record(trainer: Trainer, state: TrainerState) -> None:
        restore(trainer, state)
        states.append(plain(trainer.state_in_place()))

    monkeypatch.setattr(Trainer, "restore", restore_and_record)
    return states


def assert_restored(checkpoint: dict[str, Any], state: dict[str, Any]) -> None:
    expected = {"arrays": checkpoint["arrays"], "counters": checkpoint["notes"]["trainer"]}
    assert [change for change in changed_values(expected, state) if not NOT_RESTORED.match(change)] == []


@pytest.mark.parametrize(("release", "name"), TWO_MEMBER_RUNS)
def test_two_stopped_members_resume_and_finish(release: str, name: str, restored: list[Any]) -> None:
    runs = [f"runs/{name}", f"runs/{name}-peer"]
    notes = [read_json(f"{run}/run.json") for run in runs]
    saved = [recorded_answers(release)[f"checkpoint {run}"][0] for run in runs]
    with resumed(runs[0]) as first, resumed(runs[1], first) as second:
        for node, checkpoint in zip((first, second), saved, strict=True):
            node.wait_for("exchange_mixed")
            node.wait_for("status", lambda event, step=checkpoint["step"]: event["step"] > step)
        assert_keys(
            "status-own" if name == "own" else "status TICKET", gossip("status", first.ticket(f"{name}.ticket"))
        )
        assert_keys("stop-run", gossip("stop", "--run", runs[0], "--yes"))
        results = [first.result(), second.result()]

    assert_keys("node-own" if name == "own" else "node", *results)
    for run, checkpoint, state, result in zip(runs, saved, restored, results, strict=True):
        assert_restored(checkpoint, state)
        assert result["key"] == recorded_answers(release)[f"run {run}"]["swarm"]["key"][:8]
        assert result["outcome"] == "finished"
        assert result["exchanges"] > checkpoint["notes"]["node"]["exchanges"]["completed"]

    ledger = recorded_answers(release).get("ledger")
    if ledger and name == "own":  # the first member is private, and spends nothing more
        assert [results[0]["epsilon"], results[0]["delta"]] == ledger["total"]
        assert len(answer("ledger")["releases"]) == len(ledger["releases"])
    if release == "6f590ca9":  # a restart reads the tables again, with the schema and the group of the first start
        assert_keys("node-private", results[0])
        for run, before in zip(runs, notes, strict=True):
            after = read_json(f"{run}/run.json")
            assert list(changed_values(before["own"], after["own"])) == []
            assert held_out_rows(after) == held_out_rows(before)


def held_out_rows(notes: dict[str, Any]) -> list[str]:
    """Return the names of the rows that a member tests on, given its run.json."""
    return sorted(read_json(Path(notes["data_dir"], "held-out.json"))["names"])


@pytest.mark.parametrize("release", ["6f590ca9"])
def test_deflated_sgd_resumes_with_its_directions_and_tracks_them(release: str, restored: list[Any]) -> None:
    question = "checkpoint runs/deflated"
    before = recorded_answers(release)[question][0]
    with resumed("runs/deflated") as node:
        node.wait_for("status", lambda event: event["step"] > before["step"] + 20)
    assert_restored(before, *restored)
    assert answer(question)[0]["arrays"]["directions"] != before["arrays"]["directions"]


@pytest.mark.parametrize("release", ["57cecc6"])
def test_an_old_owner_key_signs_commands(release: str) -> None:
    run = "runs/stopped"
    for path in Path(run, "checkpoints").iterdir():  # this release stored no time in its checkpoints
        os.utime(path, (time.time() - 7200,) * 2)
    with resumed(run) as node:
        assert_keys("audit", gossip("audit", run))
        for args in (["pause"], ["set", "lr=0.001"], ["resume"]):
            printed = gossip(*args, "--run", run)
            assert_keys(args[0], printed)
            node.wait_for("command", lambda event, sequence=printed["sequence"]: event["sequence"] == sequence)
        assert_keys("ticket", gossip("ticket", run))
        assert_keys("publish", gossip("publish", run, "--title", "Bands", "--into", "directory"))
        assert_keys("publish-remove", gossip("publish", run, "--remove", "--into", "directory"))
        first = node.wait_for("restored")
        assert_keys("rollback", gossip("rollback", run, "--to", "1 h ago", "--yes"))
        assert node.wait_for("restored", lambda event: event is not first)["step"] == first["step"]
        node.wait_for("rolled_back")
    assert_events(node.events, "restored", "command", "work_shown", "rolled_back")


@pytest.mark.parametrize("release", ["57cecc6"])
def test_ban_works_in_a_swarm_from_a_release_without_bans(release: str) -> None:
    with resumed("runs/stopped") as owner, resumed("runs/stopped-peer", owner) as peer:
        owner.wait_for("exchange_mixed")
        assert_keys("ban", gossip("ban", "runs/stopped", read_json("runs/stopped-peer/swarm.json")["key"]))
        assert "banned" in peer.result()["why"]


@pytest.mark.parametrize("release", ["b820ec1"])
def test_bans_and_contribution_records_survive_the_upgrade(release: str) -> None:
    with resumed("runs/stopped") as node:
        status = gossip("status", node.ticket("stopped.ticket"))
        with pytest.raises(GossipError, match="banned"):
            gossip("status", node.ticket("before-ban.ticket"))
    assert_keys("status TICKET", status)
    assert [ban["key"] for ban in status["swarm"]["banned"]] == [read_json("runs/banned/swarm.json")["key"]]
    question = "checkpoint runs/stopped"
    before, after = (loaded[0]["notes"]["node"] for loaded in (recorded_answers(release)[question], answer(question)))
    # "incarnation" grows with each restart, and "vouched" holds the node's records of its peers' work.
    assert after["incarnation"] > before["incarnation"]
    assert before["vouched"] and after["vouched"] == before["vouched"]


@pytest.mark.parametrize("release", ["8b88276"])
def test_dashboard_pauses_a_resumed_node(release: str) -> None:
    pytest.importorskip("starlette")
    with resumed("runs/stopped") as node:
        assert_keys("/api/tell", board_client().post("/api/tell", json={"id": "stopped", "command": "pause"}).json())
        assert_events([node.wait_for("paused")], "paused")


@pytest.mark.usefixtures("long_loop_timeouts")
@pytest.mark.parametrize("release", RELEASES[1:])
def test_saved_loop_resumes_as_the_same_member(release: str) -> None:
    pytest.importorskip("torch")
    from tests.released.torch_loop import Loop

    before = read_json("loop.pt.member")
    loop = Loop()
    Path("loop.pt.member").write_text(json.dumps(before | {"port": 0}))
    with loop.join(loop.load("loop.pt")) as swarm:
        assert loop.state() == recorded_answers(release)["saved_loop loop.pt"]["state"]
        loop.train(5)
        loop.save("again.pt", swarm)
        assert_keys("torch-loop", plain({"status": swarm.status()}))
    expected = {key: before[key] for key in ("node_key", "owner_key", "experiment")} | {"steps": before["steps"] + 5}
    assert list(changed_values(expected, read_json("again.pt.member"))) == []
