"""Tests the owner's commands on real nodes: pause, resume, set, stop, ban, rollback and status.

By default, the first node creates the owner's key. In a status report, "when" is "now" if a member answered, and "past"
if the report comes from the run folder. In a command's reply, "missing" lists the members that did not confirm it.
"""

import signal
import time
from pathlib import Path
from typing import Any

import pytest
from node_inputs import PACED_NODES, Start, WriteSpec

import gossip
from gossip.node.observe import read_events
from gossip.node.swarmfile import read_swarm_file
from gossip.platforms.files import is_private
from gossip.swarm.protocol.run_state.swarm_keys import KEY_PROOF_TIMEOUT_S
from harness.live.processes import GossipProcess, wait_until


def start_swarm(start_node: Start, spec: Path, *args: Any) -> list[GossipProcess]:
    """Start three nodes, and wait until they train together."""
    first = start_node(spec, *args, name="first")
    nodes = [first, *(start_node("--join", first.ticket(), name=name) for name in ("second", "third"))]
    for node in nodes:
        node.wait_for("training")
        node.wait_for("status", when=lambda event: event["members"] == 3)
    return nodes


def paused_step(node: GossipProcess) -> int:
    """Return the node's step once it has reported twice that it is paused."""
    first = node.wait_for("status", when=lambda event: event["phase"] == "paused")
    second = node.wait_for("status", when=lambda event: event["t"] > first["t"] and event["phase"] == "paused")
    return second["step"]


@pytest.mark.slow
def test_owner_can_pause_resume_set_lr_and_stop(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """Each command is confirmed by every node; only the first node's run folder holds the key."""
    nodes = start_swarm(start_node, write_spec())
    first = nodes[0]
    key_holders = [node for node in nodes if (node.run / "owner.key").exists()]
    assert key_holders == [first] and is_private(first.run / "owner.key")

    def send_command(*args: str) -> dict[str, Any]:
        result = start(*args, "--run", first.run, "--json").result()
        assert result["members"] == 3 and not result["missing"]
        return result

    send_command("pause")
    steps = [paused_step(node) for node in nodes]
    late = start_node("--join", first.ticket(), name="late")
    late.wait_for("paused")
    assert [node.all("status")[-1]["step"] for node in nodes] == steps, "paused nodes must not train"
    late.interrupt()
    assert late.wait() == 0
    assert (late.run / "model.safetensors").exists(), "the downloaded model is saved even without a step"
    restarted = start_node(name="late")
    ended_at = late.all("finished")[-1]["t"]
    restarted.wait_for("paused", when=lambda event: event["t"] > ended_at)
    restarted.interrupt()
    assert restarted.wait() == 0 and restarted.all("finished")[-1]["has_model"], "a restart keeps the model"
    send_command("resume")
    for node, step in zip(nodes, steps, strict=True):
        node.wait_for("status", when=lambda event, step=step: event["step"] > step)
    lr_command = send_command("set", "lr=0.001")
    for node in nodes:
        node.wait_for("command", when=lambda event: event["sequence"] == lr_command["sequence"])
    with gossip.connect(first.run) as swarm:  # the Python API
        phases = [member["phase"] for member in swarm.members() if member["state"] == "alive"]
        assert phases == ["training"] * 3, "the late node must no longer be listed as alive"
        reply = swarm.stop()
        assert (reply.members, reply.missing) == (3, [])
    for node in nodes:
        assert node.wait() == 0, node.diagnostics()
        (end,) = node.all("finished")
        assert (end["outcome"], end["why"]) == ("finished", "stopped by the owner")


@pytest.mark.soak
def test_ban_removes_a_member_permanently(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The banned node says why it exits, also when restarted. The others continue, and remember the ban."""
    first, second, third = start_swarm(start_node, write_spec())
    keys = {node: node.wait_for("started")["key"] for node in (first, second, third)}
    for target, reason in (("nobody", "no member has this name or key"), ("first", "this is your own node")):
        refused = start("ban", first.run, target)
        assert refused.wait(10.0) == 1, refused.diagnostics()
        (line,) = refused.err.read_text().splitlines()
        assert reason in line and keys[second] in line and keys[third] in line

    ban = start("ban", first.run, keys[third], "--json")
    reply = ban.result()
    assert reply["members"] == 2 and not reply["missing"] and reply["value"].startswith(keys[third])
    assert f"gossip node --join {reply['ticket']}" in ban.out.read_text()
    reason = "the owner has banned this node from the swarm"
    assert third.wait() == 0, third.diagnostics()
    assert third.all("finished")[-1]["why"] == reason and third.out.read_text().count(reason) == 1

    second.interrupt(signal.SIGKILL)
    second.wait()
    killed_at = second.all("status")[-1]["t"]
    restarted = start_node(name="second")
    restarted.wait_for("training", when=lambda event: event["t"] > killed_at)
    returning = start_node(name="third")
    assert returning.wait() == 0 and returning.out.read_text().count(reason) == 1, returning.diagnostics()
    for node in (first, restarted):
        node.wait_for("status", when=lambda event: event["t"] > killed_at and event["members"] == 2)
    # A ban changes the swarm's key. KEY_PROOF_TIMEOUT_S later, nodes close their links to unknown peers, which would
    # include the `gossip status` client. Wait until that has happened.
    closes_at = first.all("key_changed")[0]["t"] + KEY_PROOF_TIMEOUT_S
    first.wait_for("status", when=lambda event: event["t"] > closes_at + 0.1)
    report = start("status", first.run, "--json").result()
    assert [node["key"] for node in report["swarm"]["banned"]] == [reply["value"]]
    assert report["swarm"]["members"] == 2
    status_command = start("status", first.run)
    assert status_command.wait() == 0 and f"banned by the owner: {keys[third]}" in status_command.out.read_text()
    restarted.interrupt()
    assert restarted.wait() == 0
    with gossip.connect(first.run) as swarm:  # the Python API, while the banned node is offline
        assert swarm.ban(keys[second]).missing == []
    late = start_node(name="second")
    assert late.wait() == 0 and late.out.read_text().count(reason) == 1, late.diagnostics()


@pytest.mark.slow
def test_ban_revokes_old_tickets_but_admits_members_and_new_tickets(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """A ban changes the swarm's key, which revokes old tickets and tickets made from the banned node's folder.

    A member that was offline during the ban can still rejoin from its old run folder.
    """
    first, second, third = start_swarm(start_node, write_spec())
    old_ticket = first.ticket()
    key = third.wait_for("started")["key"]
    second.interrupt()
    assert second.wait() == 0
    left_at = second.all("finished")[-1]["t"]
    reply = start("ban", first.run, key, "--json").result()
    assert third.wait() == 0, third.diagnostics()
    # `history.began` is the sequence number of the command that introduced the current key.
    wait_until(lambda: read_swarm_file(first.run).history.began == reply["sequence"], 10.0, "the new key is saved")

    old_ticket_joiner = start_node("--join", old_ticket, name="back")
    banned_nodes_ticket = start("ticket", third.run, "--json").result()["ticket"]
    for refused in (old_ticket_joiner, start_node("--join", banned_nodes_ticket, name="again")):
        assert refused.wait(20.0) == 1, refused.diagnostics()
        assert "TICKET_REVOKED, the swarm's owner has banned a member since" in refused.err.read_text()

    returning = start_node(name="second")
    returning.wait_for("training", when=lambda event: event["t"] > left_at)
    returning.wait_for("key_changed")
    new_ticket = start("ticket", first.run, "--json").result()["ticket"]
    for ticket, name in ((reply["ticket"], "fourth"), (new_ticket, "fifth")):
        start_node("--join", ticket, name=name).wait_for("training")
    first.wait_for("status", when=lambda event: event["members"] == 4)
    report = start("status", first.run, "--json").result()
    assert report["when"] == "now" and report["swarm"]["members"] == 4
    assert start("stop", "--run", first.run, "--json").result()["missing"] == []
    assert first.wait() == 0


@pytest.mark.soak
def test_rollback_restores_old_checkpoints_on_all_nodes(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """Running nodes roll back without a restart. A node that was offline rolls back when it returns."""
    spec = write_spec(node_checkpoint_every_s=1.0)
    first = start_node(spec, name="first")
    second, third = (start_node(spec, "--join", first.ticket(), name=name) for name in ("second", "third"))
    nodes = first, second, third
    for node in nodes:
        node.wait_for("checkpoint_saved")
    too_early = start("rollback", first.run, "--to", "1 day ago")
    assert too_early.wait(10.0) == 1 and "expected one of these times or later: " in too_early.err.read_text()
    target_time = int(time.time()) + 1
    steps_before = {
        node: node.wait_for("status", when=lambda event: event["t"] > target_time)["step"] for node in nodes
    }
    for node in nodes:  # train the steps that the rollback will undo
        node.wait_for("status", when=lambda event, node=node: event["step"] > steps_before[node] + 250)
    third.interrupt()
    assert third.wait() == 0
    undone_steps = third.all("finished")[-1]["steps"]

    target_text = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(target_time))
    reply = start("rollback", first.run, "--to", target_text, "--yes", "--json").result()
    assert reply["members"] == 2 and not reply["missing"]
    for node in (first, second):
        assert node.wait_for("restored")["step"] <= steps_before[node]
        rolled_back_at = node.all("rolled_back")[-1]["t"]
        node.wait_for("status", when=lambda event, since=rolled_back_at: event["t"] > since and event["members"] == 2)
    restarted = start_node(name="third")
    restarted.wait_for("rolled_back")
    rolled_back_at = restarted.all("rolled_back")[-1]["t"]
    status = restarted.wait_for(
        "status", when=lambda event: event["t"] > rolled_back_at and event["phase"] == "training"
    )
    assert status["step"] < undone_steps
    first.wait_for("status", when=lambda event: event["t"] > rolled_back_at and event["members"] == 3)
    assert start("stop", "--run", first.run, "--json").result()["missing"] == []
    for node in (first, second, restarted):
        assert node.wait() == 0 and node.all("finished")[-1]["outcome"] == "finished"


@pytest.mark.slow
def test_owner_key_and_ticket_suffice_to_send_commands(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """No run folder is needed. Another key and invalid values are refused."""
    key = Path("owner.key")
    other = Path("other.key")
    spec = write_spec()
    keygen = start("owner-key", key)
    assert keygen.wait() == 0 and start("owner-key", other).wait() == 0
    spec.write_text(keygen.out.read_text() + spec.read_text())
    node = start_node(spec, name="node")
    node.wait_for("status", when=lambda event: event["samples"] > 1)
    assert not (node.run / "owner.key").exists()
    target_options = ("--run", node.ticket(), "--owner-key")
    refused = {
        "this key is not the owner's": start("stop", *target_options, other),
        "lr=-1: expected a number above 0": start("set", "lr=-1", *target_options, key),
        "has trained on": start("set", "samples=1", *target_options, key),
        "expected lr=NUMBER, steps=NUMBER or samples=NUMBER": start("set", "rate=1", *target_options, key),
        "give the owner's key with --owner-key FILE": start("pause", "--run", node.ticket()),
        "no owner.key": start("stop", "--run", node.run),
    }
    for expected, process in refused.items():
        assert process.wait(10.0) == 1, process.diagnostics()
        (line,) = process.err.read_text().splitlines()
        assert line.startswith("gossip: ") and expected in line
    assert not node.all("command")
    assert start("stop", *target_options, key, "--json").result()["missing"] == []
    assert node.wait() == 0


@pytest.mark.slow
def test_train_creates_one_owner_key(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """`gossip train` creates one owner key for all its nodes, and commands need only the run's name."""
    launcher = start("train", write_spec(), "--nodes", 2, "--alone-steps", 0, "--json", **PACED_NODES)
    run = tmp_path / "runs" / "test"
    n0, n1 = (NodeEvents(run / "nodes" / name) for name in ("n0", "n1"))
    for node in (n0, n1):
        wait_until(lambda node=node: node.all("training"), 30.0, "it trains")
    assert sorted(path.name for path in run.rglob("owner.key")) == ["owner.key"]
    report = start("status", "test", "--json").result()
    assert report["when"] == "now" and sorted(node["name"] for node in report["nodes"]) == ["n0", "n1"]
    assert start("stop", "--run", "test", "--json").result()["missing"] == []
    result = launcher.result(40.0)
    assert [node["end"] for node in result["nodes"]] == ["finished", "finished"]
    assert start("status", "--json").result()["when"] == "past"


@pytest.mark.soak
def test_status_accepts_a_folder_an_address_or_a_ticket(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path, closed_port: int
) -> None:
    """After the node has died, status shows the folder's last record, marked as past."""
    node = start_node(write_spec(), "--run-dir", tmp_path / "runs" / "mine", name="node")
    ticket = node.ticket()
    node.run = tmp_path / "runs" / "mine"
    address = node.wait_for("started")["address"]
    node.wait_for("training")
    for args in ([], ["mine"], [address], [ticket]):
        report = start("status", *args, "--json").result()
        assert report["when"] == "now" and report["swarm"]["members"] == 1, args
        (row,) = report["nodes"]
        assert row["address"] == address and row["name"] == ("node" if args != [ticket] else row["key"][:8])
    assert f"127.0.0.1:{closed_port}" in error_line(start("status", f"127.0.0.1:{closed_port}"))
    node.process.kill()
    node.wait()
    offline_status = start("status", "mine")
    assert offline_status.wait() == 0
    text = offline_status.out.read_text()
    assert "PAST" in text and "was training" in text and "no member answers" in text
    assert "no member answers" in error_line(start("status", ticket))


def error_line(process: GossipProcess) -> str:
    assert process.wait(10.0) == 1, process.diagnostics()
    (line,) = process.err.read_text().splitlines()
    return line


class NodeEvents:
    """Reads the events of a node that the launcher has started."""

    def __init__(self, folder: Path) -> None:
        self._events = folder / "events.jsonl"

    def all(self, name: str) -> list[dict[str, Any]]:
        events = read_events(self._events) if self._events.exists() else ()
        return [event for event in events if event["event"] == name]
