"""Tests that everything `gossip demo` reports really happened."""

import re
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import Any

import pytest
from node_inputs import PACED_NODES, Start
from other_constants import with_constants

from gossip.commands.demo import SPEC
from gossip.node.observe import read_events

SHORT_SPEC = re.sub(r"(?m)^samples = [0-9_]+", "samples = 120_000", SPEC)
# The nodes are paced, so that the second half of a short run lasts until the killed node is declared dead.
SHORT = {"prefix": with_constants("gossip.commands.demo", SPEC=SHORT_SPEC, BASELINE_STEPS=150), **PACED_NODES}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("options", "accuracy_min"),
    [
        pytest.param(SHORT, 0.9, marks=pytest.mark.slow, id="short"),
        pytest.param({"forks": None}, 0.96, marks=pytest.mark.soak, id="full"),
    ],
)
def test_demo_reaches_its_accuracy_while_nodes_leave_and_join(
    start: Start, tmp_path: Path, options: dict[str, Any], accuracy_min: float
) -> None:
    result = start("demo", "--json", **options).result(400)
    outcomes = {node["id"]: node["end"] for node in result["nodes"]}
    assert outcomes == {"n0": "killed", "n1": "left", **dict.fromkeys(("n2", "n3", "n4", "n5"), "finished")}
    assert result["survivors"] == ["n2", "n3", "n4", "n5"]
    assert {node["shard"] for node in result["nodes"] if node["end"] == "finished"} == {0, 1, 2, 3}
    assert result["accuracy_alone_max"] <= 0.35  # the baseline trains on one shard, which has only a few classes
    assert result["accuracy_min"] >= accuracy_min
    print({key: result[key] for key in ("accuracy_min", "accuracy_alone_max", "seconds", "seconds_total")})

    run = tmp_path / "runs" / "demo"
    files = {path.name for path in run.iterdir()}
    assert {"spec.toml", "run.json", "events.jsonl", "model.safetensors", "accuracy.svg"} <= files
    assert ET.parse(run / "accuracy.svg").getroot().tag.endswith("svg")
    events = list(read_events(run / "events.jsonl"))
    assert [event["node"] for event in events if event["event"] == "killed"] == ["n0"]
    joined_late = {e["node"] for e in events if e["event"] == "training" and e["progress"] > 0.25}
    assert joined_late == {"n4", "n5"}

    survivor_events = list(read_events(run / "nodes" / "n2" / "events.jsonl"))
    departures = [(e["event"], e["peer"]) for e in survivor_events if e["event"] in ("member_dead", "member_left")]
    keys = {e["node"]: e["key"] for e in events if e["event"] == "started"}
    assert ("member_dead", keys["n0"]) in departures
    assert ("member_left", keys["n1"]) in departures
