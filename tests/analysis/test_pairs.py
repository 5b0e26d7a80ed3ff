"""Tests how bench/pairs.py compares the metrics of two commits, and how bench/step_profile.py names kernels."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from pairs import figures_in, table
from step_profile import name_of

BENCH = Path(__file__).parents[2] / "analysis" / "bench"


def test_figures_are_named_by_their_rows() -> None:
    told = {"rows": [{"model": "mlp", "calm": {"seconds": 2.0, "mb": 1}, "killed": {"seconds": None}, "seconds": 7}]}
    found = dict(figures_in(told, keys=["seconds"], by=["model", "calm", "killed"]))
    assert found == {"model mlp, calm, seconds": 2.0, "model mlp, seconds": 7}


def test_the_table_has_medians_and_leaves_out_what_one_side_lacks() -> None:
    lines = table({"a": [1.0, 3.0, 90.0], "b": [1.0]}, {"a": [2.0, 2.0, 2.0], "c": [12345.6]}, "abc").splitlines()
    assert lines[2:] == ["| a | 3 | 2 | 1.50 |", "| b | 1 |  |  |", "| c |  | 12,346 |  |"]


@pytest.mark.not_under_wine("has no git")
def test_an_unknown_commit_is_refused_before_anything_runs() -> None:
    words = [sys.executable, BENCH / "pairs.py", "no-such-commit", "--keys", "seconds", "--", "bench/fresh_demo.py"]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and done.stderr.startswith("no-such-commit: expected a commit")


def test_a_profile_names_kernels_as_the_source_does() -> None:
    assert (
        name_of("_ZN6gossip7kernels4tile8multiplyB2v5B38c8tJTIcFHzwl2ILiXkcBV0KBSgP9CGZpAgA_3dExx") == "tile.multiply"
    )
    assert name_of("NRT_decref") == "NRT_decref"
