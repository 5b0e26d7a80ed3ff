"""Tests that a saved simulation continues exactly as the uninterrupted one does."""

import os
from pathlib import Path

import numpy as np
import pytest

import gossip
from gossip.sim.conditions import PRESETS
from harness.simulation import open_simulation
from harness.tasks.resnet import last_edit_ns


def test_only_an_edit_of_a_source_file_renames_a_saved_run(tmp_path: Path) -> None:
    """Python and Numba write their caches beside the source while a run is under way."""
    source, cache = tmp_path / "rule" / "rule.py", tmp_path / "rule" / "rule.pyc"
    source.parent.mkdir()
    for path in (source, cache):
        path.touch()
    before = last_edit_ns(tmp_path)
    later_ns = before + 10**10
    os.utime(cache, ns=(later_ns, later_ns))
    assert last_edit_ns(tmp_path) == before
    os.utime(source, ns=(later_ns, later_ns))
    assert last_edit_ns(tmp_path) == last_edit_ns(source) == later_ns


@pytest.mark.soak
def test_twice_resumed_simulation_ends_with_identical_models(tmp_path: Path) -> None:
    pytest.importorskip("cloudpickle")
    from harness import resuming

    experiment = gossip.experiment(
        {
            "data": {"recipe": "glyphs", "shards": 3},
            "model": {"layers": ["dense 16", "batchnorm", "relu", "dense classes"]},
            "train": {"samples": 12_000, "optimizer": "muon", "scaling": "members", "augment": ["crop 1"]},
        }
    )
    plan = {"nodes": 3, "seed": 1, "conditions": PRESETS["wan"], "step_s": 0.05}
    with open_simulation(experiment, **plan) as original:
        for seconds in (2, 4):
            original.swarm.world.after(seconds, resuming.save_simulation, original, tmp_path / f"{seconds}.pickle")
        expected = original.run()
    (tmp_path / "4.pickle").unlink()  # the first resumed run writes it again
    for seconds in (2, 4):
        with open_simulation(experiment, **plan) as unstarted:
            resumed = resuming.load_simulation(tmp_path / f"{seconds}.pickle", unstarted)
            assert resumed.swarm.world.now() == seconds
            assert resumed.run()["nodes"] == expected["nodes"]
        assert len(resumed.survivors) == 3
        np.testing.assert_array_equal([x for _, x in resumed.survivors], [x for _, x in original.survivors])
