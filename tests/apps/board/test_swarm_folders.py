"""Tests that the folders of one swarm's members, and of their jobs, are shown as one run."""

import json
import os
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from gossip.apps.board.logs import log_tails
from gossip.apps.board.marks import change_marks
from gossip.apps.board.run_state import _state
from gossip.apps.board.swarm_log import SwarmLog
from gossip.loop.saving.resuming import _set_aside
from gossip.node.find_swarm import FoundSwarm
from gossip.node.folder import RunFolder
from gossip.node.listing import Listing, mark, marks
from gossip.node.merging import merged
from gossip.node.owner_client import find_owner_key
from gossip.node.run_row import JOB_RUNS
from gossip.node.status import read_node_names, saved_status_report

pytestmark = pytest.mark.usefixtures("runs_stay_alive")
NOW = time.time()


def write_member(folder: Path, key: str, *events: dict[str, Any], swarm: str = "s", **notes: Any) -> Path:
    """All members are on hosts of one name. An event's "t" is in seconds before now."""
    folder.mkdir()
    events = ({"t": events[0]["t"] + 1, "event": "started", "key": key}, *events)
    lines = [json.dumps({"node": "host", **e, "t": NOW - e["t"]}, separators=(",", ":")) for e in events]
    (folder / "events.jsonl").write_text("\n".join(lines) + "\n")
    os.utime(folder / "events.jsonl", (NOW - events[-1]["t"],) * 2)
    (folder / "swarm.json").write_text(json.dumps({"swarm_id": swarm, "key": key}))
    (folder / "run.json").write_text(json.dumps({"began": NOW - events[0]["t"], **notes}))
    return folder


def status(t: float, **fields: Any) -> dict[str, Any]:
    return {"t": t, "event": "status", "phase": "training", "step": 9, "loss": 1.0, "bytes_sent": 100, **fields}


def peer(t: float, key: str, state: str = "training") -> dict[str, Any]:
    return status(t) | {"event": "peer_changed", "peer": key, "name": "host", "state": state}


def test_members_are_one_run_under_the_owners_name(tmp_path: Path) -> None:
    """A copy of a folder and another swarm are runs of their own. One member's failed job does not fail the run."""
    owner = write_member(tmp_path / "owner", "a", status(50, progress=0.1), result={"outcome": "left"})
    (owner / "owner.key").touch()
    early = write_member(tmp_path / "early", "b", status(90), status(1, progress=0.6))
    failed = write_member(tmp_path / "failed", "c", status(40), result={"outcome": "failed"})
    write_member(tmp_path / "other", "a", status(1), swarm="t")
    shutil.copytree(failed, tmp_path / "kept")
    (job := tmp_path / "job").mkdir()
    (job / JOB_RUNS).write_text(f"{failed}\n")
    (job / "run.json").write_text(json.dumps({"job": {"command": "true"}, "result": {"outcome": "failed"}}))
    os.utime(job / "run.json", (NOW - 39,) * 2)
    mark(early, tags=["x", "y"], note="mine")
    listing = Listing(tmp_path)
    rows = {row["id"]: row for row in listing.rows()}
    assert set(rows) == {"owner", "other", "kept"}
    assert [rows["owner"][name] for name in ("state", "progress", "nodes", "note")] == ["running", 0.6, 3, "mine"]
    assert listing.members_and_jobs("early") == ([owner, early, failed], [job])
    change_marks(listing.folders("owner"), rows["owner"], {"tags": ["y"]})
    assert listing.row("owner")["tags"] == ["y"] and marks(owner)["note"] == "mine"


def test_collected_members_are_one_run(tmp_path: Path) -> None:
    """They have no swarm.json. A folder with such a name and another owner is another run."""
    for name, owner in (("n0", "me"), ("n1", "me"), ("n2", "you")):
        (tmp_path / name).mkdir()
        (write_member(tmp_path / name / "gossip-run", name, status(9), spec={"owner": owner}) / "swarm.json").unlink()
    assert {row["id"]: row["nodes"] for row in Listing(tmp_path).rows()} == {"n0/gossip-run": 2, "n2/gossip-run": 1}


def test_board_of_one_folder_shows_only_that_run(tmp_path: Path) -> None:
    """The peer has left long before the end of the log, and its bytes still count."""
    events = (peer(900, "b"), peer(800, "b", "left"), *(status(t) for t in range(700, 0, -1)))
    listing = Listing(write_member(tmp_path / "mine", "a", *events))
    write_member(tmp_path / "private", "c", status(1))
    assert [(row["id"], row["nodes"], row["sent"]) for row in listing.rows()] == [("mine", 2, 200)]
    assert listing.path("private") is None


def test_merged_log_has_each_member_once_with_all_that_is_known(tmp_path: Path) -> None:
    """Member a has crashed, which only b knows. Each has seen a part of c's curve."""
    finding = {"t": 60, "event": "finding"}
    first = write_member(tmp_path / "a", "a", peer(90, "c"), peer(70, "b"), finding, status(50))
    second = write_member(tmp_path / "b", "b", peer(70, "a"), peer(45, "a", "killed"), peer(30, "c"), status(1))
    log = merged(SwarmLog().update([first, second]))
    nodes = {node.key: node for node in log.nodes.values()}
    assert [(key, node.state, node.is_reported) for key, node in sorted(nodes.items())] == [
        ("a", "killed", False),
        ("b", "training", False),
        ("c", "training", True),
    ]
    assert [round(NOW - point["t"]) for point in nodes["c"].statuses] == [90, 30]
    of_first = [moment["event"] for moment in log.moments if moment["node"] == nodes["a"].name]
    assert of_first == ["started", "finding", "killed"]


@pytest.fixture
def local_run(tmp_path: Path) -> RunFolder:
    """A run of `gossip run --nodes 2`, whose first member has crashed long before the second has finished."""
    program = {"steps": 100, "scaling": "members", "averages_momentum": False, "tensors": ["w 1"]}
    spec = {"name": "run", "owner": "ab" * 32, "program": program}
    result = {"outcome": "finished", "why": "all steps are made", "swarm_samples": 100}
    first = write_member(tmp_path / "run", "a", peer(91, "b"), status(90), spec=spec, result=result)
    (first / "nodes").mkdir()
    events = status(91), peer(80, "a", "killed"), status(61, loss=0.25), {"t": 60, "event": "finished", **result}
    second = write_member(first / "nodes/2", "b", *events, spec=spec, result=result)
    (first / "node.key").touch()
    (second / "output.log").write_text("done\n")
    return RunFolder(first)


def test_local_members_are_listed_with_their_own_logs(local_run: RunFolder) -> None:
    listing = Listing(local_run.path.parent)
    assert [(row["id"], row["nodes"], row["loss"]) for row in listing.rows()] == [("run", 2, 0.25)]
    assert listing.folders("run") == [local_run.path, local_run.path / "nodes/2"]
    assert list(log_tails(listing.folders("run"))) == ["nodes/2/output.log"]


def test_status_tells_how_each_local_member_has_ended(local_run: RunFolder) -> None:
    report = saved_status_report(local_run)
    assert {node["key"]: node["state"] for node in report["nodes"]} == {"a": "killed", "b": "finished"}
    assert (report["swarm"]["progress"], report["swarm"]["result"]["outcome"]) == (1.0, "finished")
    assert set(read_node_names(local_run)) == {"a", "b"}


def test_local_member_finds_the_owners_key(local_run: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.node.owner_client.load_owner_key", lambda path: path)
    local_run.owner_key.touch()
    assert find_owner_key(FoundSwarm(None, (), local_run.further_members()[0]), None) == local_run.owner_key


def test_local_members_are_set_aside_with_their_run(local_run: RunFolder) -> None:
    (local_run.path / "loss.svg").touch()
    earlier = _set_aside(local_run.path)
    assert len(RunFolder(earlier).further_members()) == 1
    assert {path.name for path in local_run.path.iterdir()} == {"lock", earlier.name}


def test_command_that_all_members_have_logged_is_shown_once(tmp_path: Path) -> None:
    commands = [{"t": 9 - number, "event": "command", "name": "set lr", "sequence": number} for number in (1, 2)]
    folders = [write_member(tmp_path / key, key, *commands) for key in "ab"]
    moments = _state(merged(SwarmLog().update(folders)), 0.0, False, {})["moments"]
    assert [moment["sequence"] for moment in moments if moment["event"] == "command"] == [1, 2]
