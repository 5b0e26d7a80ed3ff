"""End-to-end tests of training with differential privacy (--epsilon).

The noised statistics are computed in the test process, so conftest.py can seed their noise. `begin_with` creates a run
from the local data (`Own`) of its founder.
"""

import json
import queue
import threading
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from gossip.builtin.live.node import ExperimentOptions, run_node
from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.commands.cli import cli
from gossip.ui.listener import MemberListener
from tests.builtin.backbones.tiny_backbone import write_photos
from tests.builtin.privacy.patients import write_patients

pytestmark = pytest.mark.slow


def run_cli(command: str) -> dict[str, Any]:
    result = CliRunner().invoke(cli, [*command.split(), "--json"], catch_exceptions=False)
    return json.loads(result.stdout.splitlines()[-1]) | {"stdout": result.stdout}


def test_private_node_saves_head_computed_from_class_sums() -> None:
    """If all nodes are private, the saved classifier is computed from their noised per-class feature sums."""
    founder_data = Own(data=write_photos(Path("first"), ("red",), 25), budget=Budget(8))
    write_photos(Path("p"), ("green", "blue"), 25)
    tickets = queue.SimpleQueue()
    endpoint = "tcp://127.0.0.1:0"
    founder_args = (
        begin_with(founder_data, ["green", "blue"], "15 s"),
        ExperimentOptions(listen=endpoint),
        MemberListener("", None, tickets.put),
    )
    founder = threading.Thread(target=run_node, args=founder_args, daemon=True)
    founder.start()
    result = run_cli(f"node p --join {tickets.get(timeout=100)} --epsilon 8 --listen {endpoint}")
    founder.join(100)
    assert run_cli("predict runs/p first/red/0-0.jpg")["class"] == "red"
    evaluation = run_cli("eval runs/p")
    assert (result["from_class_sums"], result["epsilon"]) == (True, 8)
    assert result["accuracy"] == evaluation["accuracy"] == 1
    # "looked_at" is the number of evaluated samples. A small number shows that the real held-out photos were used.
    assert result["looked_at"] == evaluation["samples"] < 30


def test_train_reports_its_guarantee_and_the_accuracy_on_real_rows() -> None:
    write_patients("t.csv")
    result = run_cli("train t.csv --epsilon 4 --delta 1e-7 --nodes 1 --run-dir r")
    evaluation = run_cli("eval r")
    assert (result["epsilon"], result["delta"]) == (4, 1e-7)
    assert "privacy  epsilon 4, delta 1e-07" in result["stdout"]
    assert result["accuracy_mean"] == pytest.approx(evaluation["accuracy"])
    assert evaluation["accuracy"] > 0.7
    assert "t.csv row" in evaluation["stdout"]
