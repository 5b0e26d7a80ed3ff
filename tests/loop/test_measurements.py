"""Tests that what two live loops measure reaches each one's folder, and the tools that read it."""

import math
import time
import xml.etree.ElementTree as ET
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip
import gossip.arrays
from gossip.errors import GossipError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.naming import NAME_VARIABLE, host_name, member_names, without_host_name
from gossip.node.observe import read_events
from gossip.node.options import NodeOptions

pytestmark = pytest.mark.usefixtures("long_loop_timeouts", "short_intervals")


def join(folder: Path, ticket: str = "") -> Any:
    steps = {} if ticket else {"steps": 10**6}
    return gossip.arrays.join(np.ones(100, "float32"), ticket, listen="127.0.0.1:0", folder=folder, **steps)


def test_each_folder_has_both_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A true loss of 0 is not taken for a missing one, nor the reverse."""
    folders = [tmp_path / "n0", tmp_path / "n1"]
    has_heard = [False, False]

    def train(number: int, swarm: Any) -> None:
        deadline = time.perf_counter() + 60
        with swarm:
            swarm.log(loss=0.5 * number, val_loss=1.0 + number, step=7)
            while not swarm.is_over and time.perf_counter() < deadline:
                swarm.step(swarm.params)
                nodes = RunFolder(folders[number]).history().nodes.values()
                has_heard[number] = [{"loss", "val_loss"} <= node.metrics.keys() for node in nodes] == [True, True]
                if all(has_heard):
                    break
                time.sleep(0.1)

    monkeypatch.setenv(NAME_VARIABLE, "anna")
    first = join(folders[0])
    monkeypatch.setenv(NAME_VARIABLE, "<ben>")
    with ThreadPoolExecutor() as pool:
        second = pool.submit(lambda: train(1, join(folders[1], first.ticket)))
        train(0, first)
        second.result()
    for folder, reported in ((folders[0], ["<ben>"]), (folders[1], ["anna"]), (tmp_path, [])):
        run = gossip.open_run(folder)
        members = {node["id"]: (node["loss"], node["held_out_loss"]) for node in run.nodes}
        assert members == {"anna": (0.0, 1.0), "<ben>": (0.5, 2.0)}
        assert [node["id"] for node in run.nodes if node["is_reported"]] == reported
        assert run.moments()[-1]["bytes_sent"] == sum(node["bytes_sent"] for node in run.nodes) > 0
    assert "<ben>" in "".join(ET.parse(folders[0] / "loss.svg").getroot().itertext())
    events = list(read_events(folders[1] / "events.jsonl"))
    assert {event["loss"] for event in events if event["event"] == "status"} <= {None, 0.5}
    assert [event["own_step"] for event in events if event["event"] == "metrics"] == [7]


def test_loop_that_reaches_nan_is_recorded_as_such(tmp_path: Path) -> None:
    with pytest.raises(GossipError, match="invalid numbers"), join(tmp_path) as swarm:
        with pytest.raises(SpecError, match=r"swarm\.log\(f1=\[1, 2\]\): expected one number"):
            swarm.log(f1=[1, 2])
        swarm.log(loss=1.003)
        while not swarm.is_over:
            swarm.step(swarm.params * math.nan)
    run = gossip.open_run(tmp_path)
    assert [(node["end"], node["loss"], node["is_loss_finite"]) for node in run.nodes] == [("failed", None, False)]
    assert "1.003" not in run.result["why"] and math.isnan(run.moments()[-1]["loss_mean"])
    assert "NaN" in (tmp_path / "loss.svg").read_text(encoding="utf-8")


def test_picture_that_cannot_be_written_spoils_nothing(tmp_path: Path) -> None:
    with join(tmp_path) as swarm:
        (tmp_path / "loss.svg").mkdir()
        swarm.step(swarm.params)
    assert gossip.open_run(tmp_path).result["outcome"] == "left"


def test_host_name_is_sent_without_its_domain_and_not_by_private_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "gpu3.lab.example.org")
    monkeypatch.delenv(NAME_VARIABLE, raising=False)
    assert member_names("") == (host_name(), "gpu3")
    assert member_names(without_host_name(NodeOptions()).name) == ("node", "")
    monkeypatch.setenv(NAME_VARIABLE, "clinic")
    assert member_names(without_host_name(NodeOptions()).name) == ("clinic", "clinic")
    monkeypatch.setenv(NAME_VARIABLE, "two\nlines")
    with pytest.raises(SpecError, match=r"GOSSIP_MEMBER_NAME='two\\nlines': expected one line"):
        member_names("")
