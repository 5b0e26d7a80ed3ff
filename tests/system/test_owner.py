"""Tests the owner's commands on real nodes: pause, resume, set, stop, ban, rollback and status."""

from __future__ import annotations

import signal
import time
from pathlib import Path
from typing import Any

import pytest
from processes import GossipProcess, Start, WriteSpec, wait_until

import gossip
from gossip.observe import read_events
from gossip.platforms.files import is_private
from gossip.protocol.run_state.swarm_keys import PROOF_S
from gossip.runs.swarmfile import read_swarm_file


def swarm_of(start_node: Start, spec: Path, *words: Any) -> list[GossipProcess]:
    """Start three nodes, and wait until they train together."""
    first = start_node(spec, *words, name="first")
    nodes = [first, *(start_node("--join", first.ticket(), name=name) for name in ("second", "third"))]
    for node in nodes:
        node.wait_for("training")
        node.wait_for("status", when=lambda event: event["members"] == 3)
    return nodes


def settled_step(node: GossipProcess) -> int:
    """Return the node's step once it has reported twice that it is paused."""
    first = node.wait_for("status", when=lambda event: event["phase"] == "paused")
    second = node.wait_for("status", when=lambda event: event["t"] > first["t"] and event["phase"] == "paused")
    return second["step"]


@pytest.mark.slow
def test_the_owner_pauses_resumes_slows_and_stops_a_swarm(
    start: Start, start_node: Start, write_spec: WriteSpec
) -> None:
    """Each command is confirmed by every node; only the founder's run folder holds the key."""
    nodes = swarm_of(start_node, write_spec())
    first = nodes[0]
    keys = [node for node in nodes if (node.run / "owner.key").exists()]
    assert keys == [first] and is_private(first.run / "owner.key")

    def say(*words: str) -> dict[str, Any]:
        result = start(*words, "--run", first.run, "--json").result()
        assert result["members"] == 3 and not result["missing"]
        return result

    say("pause")
    steps = [settled_step(node) for node in nodes]
    late = start_node("--join", first.ticket(), name="late")
    late.wait_for("paused")
    assert [node.all("status")[-1]["step"] for node in nodes] == steps, "nobody steps"
    late.interrupt()
    assert late.wait() == 0
    assert (late.run / "model.safetensors").exists(), "the downloaded model is saved even without a step"
    again = start_node(name="late")
    ended_at = late.all("finished")[-1]["t"]
    again.wait_for("paused", when=lambda event: event["t"] > ended_at)
    again.interrupt()
    assert again.wait() == 0 and again.all("finished")[-1]["has_model"], "also after a restart"
    say("resume")
    for node, step in zip(nodes, steps, strict=True):
        node.wait_for("status", when=lambda event, step=step: event["step"] > step)
    slower = say("set", "lr=0.001")
    for node in nodes:
        node.wait_for("command", when=lambda event: event["sequence"] == slower["sequence"])
    with gossip.connect(first.run) as swarm:  # the Python API
        phases = [member["phase"] for member in swarm.members() if member["state"] == "alive"]
        assert phases == ["training"] * 3, "the fourth has left"
        told = swarm.stop()
        assert (told.members, told.missing) == (3, [])
    for node in nodes:
        assert node.wait() == 0, node.story()
        (end,) = node.all("finished")
        assert (end["outcome"], end["why"]) == ("finished", "stopped by the owner")


@pytest.mark.slow
def test_the_owner_throws_a_member_out(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The banned node says why it exits, also when restarted. The others continue, and remember the ban."""
    first, second, third = swarm_of(start_node, write_spec())
    keys = {node: node.wait_for("started")["key"] for node in (first, second, third)}
    for wrong, why in (("nobody", "no member has this name or key"), ("first", "this is your own node")):
        refused = start("ban", first.run, wrong)
        assert refused.wait(10.0) == 1, refused.story()
        (line,) = refused.err.read_text().splitlines()
        assert why in line and keys[second] in line and keys[third] in line

    ban = start("ban", first.run, keys[third], "--json")
    told = ban.result()
    assert told["members"] == 2 and not told["missing"] and told["value"].startswith(keys[third])
    assert f"gossip node --join {told['ticket']}" in ban.out.read_text()
    why = "the owner has banned this node from the swarm"
    assert third.wait() == 0, third.story()
    assert third.all("finished")[-1]["why"] == why and third.out.read_text().count(why) == 1

    second.interrupt(signal.SIGKILL)
    second.wait()
    killed_at = second.all("status")[-1]["t"]
    again = start_node(name="second")
    again.wait_for("training", when=lambda event: event["t"] > killed_at)
    back = start_node(name="third")
    assert back.wait() == 0 and back.out.read_text().count(why) == 1, back.story()
    for node in (first, again):
        node.wait_for("status", when=lambda event: event["t"] > killed_at and event["members"] == 2)
    closes_at = first.all("key_changed")[0]["t"] + PROOF_S  # links of unknown peers, a client's too, are closed then
    first.wait_for("status", when=lambda event: event["t"] > closes_at + 0.1)
    report = start("status", first.run, "--json").result()
    assert [node["key"] for node in report["swarm"]["banned"]] == [told["value"]]
    assert report["swarm"]["members"] == 2
    shown = start("status", first.run)
    assert shown.wait() == 0 and f"banned by the owner: {keys[third]}" in shown.out.read_text()
    again.interrupt()
    assert again.wait() == 0
    with gossip.connect(first.run) as swarm:  # the Python API, while the banned node is offline
        assert swarm.ban(keys[second]).missing == []
    late = start_node(name="second")
    assert late.wait() == 0 and late.out.read_text().count(why) == 1, late.story()


@pytest.mark.slow
def test_after_a_ban_only_members_and_new_tickets_get_in(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """The banned person has an old ticket and the node's run folder. A member that was away has only its old folder."""
    first, second, third = swarm_of(start_node, write_spec())
    old = first.ticket()
    key = third.wait_for("started")["key"]
    second.interrupt()
    assert second.wait() == 0
    left_at = second.all("finished")[-1]["t"]
    told = start("ban", first.run, key, "--json").result()
    assert third.wait() == 0, third.story()
    wait_until(lambda: read_swarm_file(first.run).history.began == told["sequence"], 10.0, "it keeps the new key")

    by_ticket = start_node("--join", old, name="back")
    by_folder = start("ticket", third.run, "--json").result()["ticket"]
    for refused in (by_ticket, start_node("--join", by_folder, name="again")):
        assert refused.wait(20.0) == 1, refused.story()
        assert "TICKET_REVOKED, the swarm's owner has banned a member since" in refused.err.read_text()

    back = start_node(name="second")
    back.wait_for("training", when=lambda event: event["t"] > left_at)
    back.wait_for("key_changed")
    new = start("ticket", first.run, "--json").result()["ticket"]
    for ticket, name in ((told["ticket"], "fourth"), (new, "fifth")):
        start_node("--join", ticket, name=name).wait_for("training")
    first.wait_for("status", when=lambda event: event["members"] == 4)
    report = start("status", first.run, "--json").result()
    assert report["when"] == "now" and report["swarm"]["members"] == 4
    assert start("stop", "--run", first.run, "--json").result()["missing"] == []
    assert first.wait() == 0


@pytest.mark.slow
def test_the_owner_takes_a_swarm_back(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The nodes keep their processes. A node that was offline has trained further, but rolls back too."""
    spec = write_spec(node_checkpoint_every_s=1.0)
    first = start_node(spec, name="first")
    second, third = (start_node(spec, "--join", first.ticket(), name=name) for name in ("second", "third"))
    nodes = first, second, third
    for node in nodes:
        node.wait_for("checkpoint_saved")
    too_early = start("rollback", first.run, "--to", "1 day ago")
    assert too_early.wait(10.0) == 1 and "expected one of these times or later: " in too_early.err.read_text()
    to = int(time.time()) + 1
    before = {node: node.wait_for("status", when=lambda event: event["t"] > to)["step"] for node in nodes}
    for node in nodes:  # train the steps that the rollback will undo
        node.wait_for("status", when=lambda event, node=node: event["step"] > before[node] + 400)
    third.interrupt()
    assert third.wait() == 0
    undone = third.all("finished")[-1]["steps"]

    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(to))
    told = start("rollback", first.run, "--to", when, "--yes", "--json").result()
    assert told["members"] == 2 and not told["missing"]
    for node in (first, second):
        assert node.wait_for("restored")["step"] <= before[node]
        rolled_back_at = node.all("rolled_back")[-1]["t"]
        node.wait_for("status", when=lambda event, at=rolled_back_at: event["t"] > at and event["members"] == 2)
    again = start_node(name="third")
    again.wait_for("rolled_back")
    rolled_back_at = again.all("rolled_back")[-1]["t"]
    status = again.wait_for("status", when=lambda event: event["t"] > rolled_back_at and event["phase"] == "training")
    assert status["step"] < undone
    first.wait_for("status", when=lambda event: event["t"] > rolled_back_at and event["members"] == 3)
    assert start("stop", "--run", first.run, "--json").result()["missing"] == []
    for node in (first, second, again):
        assert node.wait() == 0 and node.all("finished")[-1]["outcome"] == "finished"


@pytest.mark.slow
def test_an_owner_who_pinned_a_key_speaks_from_anywhere(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """No run folder is needed. Another key and invalid values are refused."""
    key = Path("owner.key")
    other = Path("other.key")
    spec = write_spec()
    made = start("owner-key", key)
    assert made.wait() == 0 and start("owner-key", other).wait() == 0
    spec.write_text(made.out.read_text() + spec.read_text())
    node = start_node(spec, name="node")
    node.wait_for("status", when=lambda event: event["samples"] > 1)
    assert not (node.run / "owner.key").exists()
    at = ("--run", node.ticket(), "--owner-key")
    refused = {
        "this key is not the owner's": start("stop", *at, other),
        "lr=-1: expected a number above 0": start("set", "lr=-1", *at, key),
        "has trained on": start("set", "samples=1", *at, key),
        "expected lr=NUMBER or samples=NUMBER": start("set", "rate=1", *at, key),
        "give the owner's key with --owner-key FILE": start("pause", "--run", node.ticket()),
        "no owner.key": start("stop", "--run", node.run),
    }
    for words, process in refused.items():
        assert process.wait(10.0) == 1, process.story()
        (line,) = process.err.read_text().splitlines()
        assert line.startswith("gossip: ") and words in line
    assert not node.all("command")
    assert start("stop", *at, key, "--json").result()["missing"] == []
    assert node.wait() == 0


@pytest.mark.slow
def test_a_swarm_of_the_launcher_has_one_owner(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """`gossip train` creates one owner key for all its nodes, and commands need only the run's name."""
    launcher = start("train", write_spec(), "--nodes", 2, "--alone-steps", 0, "--json")
    run = tmp_path / "runs" / "test"
    n0, n1 = (GossipProcessFolder(run / "nodes" / name) for name in ("n0", "n1"))
    for node in (n0, n1):
        wait_until(lambda node=node: node.all("training"), 30.0, "it trains")
    assert sorted(path.name for path in run.rglob("owner.key")) == ["owner.key"]
    report = start("status", "test", "--json").result()
    assert report["when"] == "now" and sorted(node["name"] for node in report["nodes"]) == ["n0", "n1"]
    assert start("stop", "--run", "test", "--json").result()["missing"] == []
    result = launcher.result(40.0)
    assert [node["end"] for node in result["nodes"]] == ["finished", "finished"]
    assert start("status", "--json").result()["when"] == "past"


@pytest.mark.slow
def test_status_from_every_side(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path, closed_port: int
) -> None:
    """After the node has died, status shows the folder's last record, marked as past."""
    node = start_node(write_spec(), "--run-dir", tmp_path / "runs" / "mine", name="node")
    ticket = node.ticket()
    node.run = tmp_path / "runs" / "mine"
    address = node.wait_for("started")["address"]
    node.wait_for("training")
    for words in ([], ["mine"], [address], [ticket]):
        report = start("status", *words, "--json").result()
        assert report["when"] == "now" and report["swarm"]["members"] == 1, words
        (row,) = report["nodes"]
        assert row["address"] == address and row["name"] == ("node" if words != [ticket] else row["key"][:8])
    assert f"127.0.0.1:{closed_port}" in complaint_of(start("status", f"127.0.0.1:{closed_port}"))
    node.process.kill()
    node.wait()
    past = start("status", "mine")
    assert past.wait() == 0
    text = past.out.read_text()
    assert "PAST" in text and "was training" in text and "no member answers" in text
    assert "no member answers" in complaint_of(start("status", ticket))


def complaint_of(process: GossipProcess) -> str:
    assert process.wait(10.0) == 1, process.story()
    (line,) = process.err.read_text().splitlines()
    return line


class GossipProcessFolder:
    """Reads the events of a node that the launcher has started."""

    def __init__(self, folder: Path) -> None:
        self._events = folder / "events.jsonl"

    def all(self, name: str) -> list[dict[str, Any]]:
        events = read_events(self._events) if self._events.exists() else ()
        return [event for event in events if event["event"] == name]
