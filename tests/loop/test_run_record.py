"""Tests that a program's run records what ran, and that no command takes it for an experiment."""

import json
import sys
from pathlib import Path

import numpy as np
import pytest

import gossip.arrays
from gossip.commands.experiments import read_or_suggest
from gossip.commands.owner import send_owner_command
from gossip.errors import SpecError
from gossip.loop.launch.program_notes import program_notes

pytestmark = pytest.mark.usefixtures("long_loop_timeouts")


def test_run_folder_invents_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A NumPy loop shows gossip neither its optimizer nor its rate."""
    monkeypatch.setattr(sys, "orig_argv", ["python", "fit.py", "--hub_token", "abc"])
    with gossip.arrays.join({"w": np.zeros(3)}, steps=50, listen="127.0.0.1:0", folder=tmp_path):
        with pytest.raises(SpecError, match=r"lr=0\.5: gossip cannot see the learning rate of this program"):
            send_owner_command("set lr", "0.5", str(tmp_path), None)
        notes = json.loads((tmp_path / "run.json").read_text())
    assert notes["spec"]["program"] == {
        "steps": 50,
        "scaling": "members",
        "tensors": ["w 3"],
        "averages_momentum": False,
    }
    assert set(notes["spec"]) == {"name", "owner", "program"} and not (tmp_path / "spec.toml").exists()
    assert set(notes["program"]) == {"command", "libraries"}
    assert notes["program"]["command"] == "python fit.py --hub_token YOUR_HUB_TOKEN"
    assert notes["program"]["libraries"]["numpy"] == np.__version__
    with pytest.raises(SpecError, match="holds a run, expected an experiment file or data; a program's run has none"):
        read_or_suggest(tmp_path, "", 4)


def test_optimizer_and_its_real_rate_are_recorded() -> None:
    notes = program_notes("AdamW", float(np.float32(0.0003)))
    assert (notes["optimizer"], notes["learning_rate"]) == ("AdamW", 0.0003)
