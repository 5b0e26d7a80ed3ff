"""Tests that kernels, which have no bounds checks, never access memory outside their arrays."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.soak_except("end")
@pytest.mark.slow
@pytest.mark.parametrize("side", ["end", "begin"])
def test_kernels_stay_within_array_bounds(side: str) -> None:
    """Each array ends or begins at a guard page, and the unused memory around it holds NaN."""
    path = os.pathsep.join([str(HERE), str(HERE.parents[2])])
    process = subprocess.run(
        [sys.executable, HERE / "guarded.py", side],
        capture_output=True,
        text=True,
        env=os.environ | {"PYTHONPATH": path},
        timeout=100,
    )
    assert process.returncode == 0, process.stdout[-1000:] + process.stderr[-3000:]
