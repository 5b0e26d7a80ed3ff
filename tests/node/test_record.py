"""Tests a member's record of its swarm: what it logs of its peers, how that is thinned, and the curves made of it."""

import io
import json
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import gossip
from gossip.commands.log import log
from gossip.node import observe
from gossip.node.folder import RunFolder
from gossip.node.history import Event, RunHistory
from gossip.node.observe import EventFile, EventLog, Silent
from gossip.node.peer_record import STATUSES_MAX, PeerRecord
from gossip.sim.machine import Timing
from gossip.sim.swarm import SimSwarm
from gossip.swarm.description import RunDescription
from gossip.swarm.protocol.interface.messages import Greeting


@pytest.mark.soak
def test_member_records_all_others_with_their_names_and_departures() -> None:
    """With 20 members, most are not neighbours, so their names and statuses come through others."""
    swarm = SimSwarm(seed=1)
    swarm.checks_invariants = False
    names = [f"m{number}" for number in range(20)]
    swarm.settings_by_node = {name: {"asks_for_names": True} for name in names}
    for name in names:
        swarm.add(name, () if name == "m0" else ("m0",), Timing(step_s=0.5))
        swarm.run(0.2)
    by_key = {node.key: name for name, node in swarm.nodes.items()}
    for member in swarm.nodes.values():  # simulated links carry no greetings
        greetings = member.node.greetings
        for peer in member.node.links.up:
            greetings.on_link_up(peer, Greeting(name=by_key[peer]))
        greetings._disconnected.clear()
        greetings._second_hand.clear()
        greetings.on_link_up = lambda peer, _, plain=greetings.on_link_up: plain(peer, Greeting(name=by_key[peer]))
    lines = io.StringIO()
    record = PeerRecord(swarm.nodes["m19"].node, EventLog(lines, "m19", swarm.world.now, Silent()).record)
    assert len(swarm.nodes["m19"].node.links.up) < 19
    for second in range(30):
        if second == 18:
            swarm.kill("m3")
            swarm.stop("m4")
        swarm.run(1.0)
        record.update(2.0 * second)
    history = RunHistory(Path("events.jsonl"))
    for line in lines.getvalue().splitlines():
        history.on_event(json.loads(line))
    assert sorted(history.nodes) == sorted(names)
    assert {name: node.end for name, node in history.nodes.items() if node.end} == {"m3": "killed", "m4": "left"}
    assert all(len(node.statuses) >= 3 and node.metrics["bytes_sent"] for node in history.nodes.values() if node.key)
    assert lines.getvalue().count('"peer_status"') <= 30 * STATUSES_MAX


def event(t: float, name: str, node: str = "anna", /, **fields: Any) -> Event:
    return {"t": 2e9 + t, "node": node, "event": name, **fields}


def figures(t: float, loss: float | None) -> dict[str, Any]:
    return {"step": 10 * t, "samples": 10 * t, "bytes_sent": 100 * t} | ({} if loss is None else {"loss": loss})


def report(t: float, key: str, name: str, state: str = "training", loss: float | None = 3.0) -> Event:
    return event(t, "peer_changed", peer=key, name=name, state=state, **figures(t, loss))


def write_member(folder: Path, key: str, *events: Event) -> Path:
    run = RunFolder(folder)
    folder.mkdir(parents=True)
    run.note(spec=json.loads(RunDescription.of_program("mine", 100, ("w 1",), "members").canonical))
    begun = event(0, "started", events[0]["node"], key=key), event(0, "training", events[0]["node"])
    run.events.write_text("".join(json.dumps(each) + "\n" for each in (*begun, *events)), encoding="utf-8")
    return folder


def test_peer_cannot_take_a_members_place_by_taking_its_name(tmp_path: Path) -> None:
    own = event(1, "status", run_s=1, progress=0.1, swarm_samples=10, **figures(1, 1.0))
    claim = report(2, "bb", "anna") | {"swarm_samples": 10**9}
    history = RunFolder(write_member(tmp_path / "run", "aa", own, claim, report(3, "cc", "anna (bb)"))).history()
    assert [(node.name, node.key) for node in history.nodes.values()] == [
        ("anna", "aa"), ("anna (bb)", "bb"), ("anna (bb) (cc)", "cc"),
    ]  # fmt: skip
    assert (history.nodes["anna"].metrics["loss"], history.metrics["swarm_samples"]) == (1.0, 10)


def test_curve_leaves_out_a_night_and_departed_losses_but_keeps_their_bytes(tmp_path: Path) -> None:
    """The member "cc" never tells a loss, as with Opacus, and must not pull the mean towards 0."""
    events = [event(1, "status", run_s=1, **figures(1, 1.0)), report(1, "bb", "ben"), report(1, "cc", "", loss=None)]
    events += [event(5, "status", run_s=5, **figures(5, 1.0)), report(5, "bb", "ben", "killed")]
    events += [event(30_000, "status", run_s=9, **figures(9, 0.5))]
    moments = gossip.open_run(write_member(tmp_path / "run", "aa", *events)).moments()
    assert [(m["seconds"], m["loss_mean"], m["bytes_sent"]) for m in moments] == [
        (1, 2.0, 300), (5, 2.0, 1_100), (9, 0.5, 1_500),
    ]  # fmt: skip


def test_collected_members_count_once_and_are_drawn_beside_another_run(tmp_path: Path) -> None:
    """Version 0.8.0 called every member "node". The third member's folder was lost with its machine."""
    for number, (key, other) in enumerate((("aa", "bb"), ("bb", "aa"))):
        events = event(1, "status", run_s=1, **figures(1, 1.0)), report(1, other, ""), report(1, "cc", "spot")
        write_member(tmp_path / "all" / f"n{number}" / "gossip-run", key, *(e | {"node": "node"} for e in events))
    run = gossip.open_run(tmp_path / "all")
    assert [(node["id"], node["is_reported"]) for node in run.nodes] == [("n0", False), ("n1", False), ("spot", True)]
    assert run.moments()[-1]["bytes_sent"] == 300
    huge = [event(t, "status", run_s=t, **figures(t, loss)) for t, loss in ((1, 1e-29), (2, 2e35), (3, 1.7e308))]
    other_run = write_member(tmp_path / "other", "aa", *huge)
    result = CliRunner().invoke(log, [str(tmp_path / "all"), str(other_run), "--place", str(tmp_path / "both.svg")])
    assert result.output.startswith("all: 3 members, 1 s, 300 bytes sent, loss 1.667\nother: 1 member,")
    picture = ET.parse(tmp_path / "both.svg").getroot()
    assert {"all", "other", "bytes sent by all members"} <= set(picture.itertext())
    assert len(picture.findall("{*}polyline")) == 4


def test_rotated_record_stays_small_and_keeps_its_beginning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader that follows the log meanwhile must not take the thinned lines for new ones."""
    monkeypatch.setattr(observe, "RECORD_POINTS", 100)
    file = EventFile(path := tmp_path / "events.jsonl", bytes_max=20_000)
    now = 0
    write = EventLog(file, "anna", lambda: now, Silent())
    write("started", {"key": "aa"})
    write.record("peer_changed", {"peer": "cc", "name": "early", "state": "left", "step": 1})
    follower = RunHistory(path)
    for now in range(1, 3_000):
        write("status", figures(now, 1 / now))
        write.record("peer_status", {"peer": "bb", "name": "ben", "state": "training", **figures(now, 1 / now)})
        if now % 50 == 0:
            follower.update()
    file.close()
    assert sum(each.stat().st_size for each in tmp_path.iterdir()) < 60_000
    for history in (follower, RunFolder(tmp_path).history()):
        history.update()
        assert history.nodes["early"].end == "left"
        for name in ("anna", "ben"):
            times = [status["t"] for status in history.nodes[name].statuses]
            assert times == sorted(set(times)) and (times[0], times[-1]) == (1, 2_999)
            assert sum(at < 300 for at in times) >= 10


def test_logs_last_loss_is_not_that_of_one_batch(tmp_path: Path) -> None:
    losses = [*[9.0] * 36, 1.0, 1.0, 1.0, 5.0]
    events = [event(t, "status", run_s=t, **figures(t, loss)) for t, loss in enumerate(losses, 1)]
    result = CliRunner().invoke(log, [str(write_member(tmp_path / "noisy", "aa", *events))])
    assert result.output.splitlines()[0].endswith(", loss 2")
