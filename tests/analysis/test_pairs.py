"""Tests how bench/pairs.py compares the metrics of two commits, and how step_profile.py decodes Numba's symbols."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from pairs import extract_metrics, table
from step_profile import demangle

BENCH = Path(__file__).parents[2] / "analysis" / "bench"


def test_extract_metrics_names_each_metric_by_its_row() -> None:
    output = {"rows": [{"model": "mlp", "calm": {"seconds": 2.0, "mb": 1}, "killed": {"seconds": None}, "seconds": 7}]}
    metrics = dict(extract_metrics(output, keys=["seconds"], by=["model", "calm", "killed"]))
    assert metrics == {"model mlp, calm, seconds": 2.0, "model mlp, seconds": 7}


def test_table_shows_medians_and_leaves_missing_metrics_blank() -> None:
    lines = table({"a": [1.0, 3.0, 90.0], "b": [1.0]}, {"a": [2.0, 2.0, 2.0], "c": [12345.6]}, "abc").splitlines()
    assert lines[2:] == ["| a | 3 | 2 | 1.50 |", "| b | 1 |  |  |", "| c |  | 12,346 |  |"]


@pytest.mark.not_under_wine("has no git")
def test_an_unknown_commit_is_refused_before_anything_runs() -> None:
    command = [sys.executable, BENCH / "pairs.py", "no-such-commit", "--keys", "seconds", "--", "bench/fresh_demo.py"]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 1 and process.stderr.startswith("no-such-commit: expected a commit")


def test_demangle_returns_module_and_function() -> None:
    assert (
        demangle("_ZN6gossip7kernels4tile8multiplyB2v5B38c8tJTIcFHzwl2ILiXkcBV0KBSgP9CGZpAgA_3dExx") == "tile.multiply"
    )
    assert demangle("NRT_decref") == "NRT_decref"
