"""Tests that Winograd convolution is used only where its measured error is small enough.

m is the output tile size of Winograd's F(m x m, 3 x 3). A larger m is faster but less precise, and 0 means direct
convolution.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.models import winograd_accuracy
from gossip.builtin.models.execution_plan import plan
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import parameter_layout
from gossip.kernels.compiling import link


@pytest.mark.parametrize(("channels", "filters"), [(16, 16), (64, 32), (32, 256)])
def test_measured_error_is_at_rounding_level(channels: int, filters: int) -> None:
    """The error must be well below the limit, to be safe on other CPUs, and above 0, or nothing was measured."""
    link()
    for m, error_max in winograd_accuracy.ERROR_MAX.items():
        assert 1e-8 < winograd_accuracy.error(m, channels, filters) < error_max / 3


def test_error_measurement_is_fast() -> None:
    """Every process measures each pair of channel and filter counts at start-up, in at most 20 ms each."""
    link()
    winograd_accuracy.error(4, 16, 16)
    begin = time.thread_time()
    winograd_accuracy.error(4, 512, 512)
    assert time.thread_time() - begin < 0.1, "the measurement should take about 10 ms on an idle machine"


@pytest.mark.parametrize(
    ("errors", "chosen"),
    [
        ({4: 1e-6, 2: 1e-7}, 4),
        ({4: 2e-4, 2: 1e-7}, 2),
        ({4: 2e-4, 2: 2e-5}, 0),
        ({4: float("nan"), 2: float("inf")}, 0),
    ],
)
def test_largest_accurate_m_is_chosen(errors: dict[int, float], chosen: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The choice is recorded for each convolution, and never exceeds the requested maximum."""
    monkeypatch.setattr(winograd_accuracy, "error", lambda m, channels, filters: errors[m])
    winograd_accuracy.largest_accurate_m.cache_clear()
    try:
        layers = resolve_layers(("conv 16 1x1", "conv 16 3x3", "conv 7 3x3", "dense 3"), (8, 8, 3), 3)
        table, _ = plan(layers, parameter_layout(layers), 32, winograd_accuracy.winograd_up_to(4))
        assert table["winograd"].tolist() == [0, chosen, 0, 0]
        assert (
            winograd_accuracy.winograd_up_to(2)(16, 16) == min(chosen, 2)
            and winograd_accuracy.winograd_up_to(0)(16, 16) == 0
        )
    finally:
        winograd_accuracy.largest_accurate_m.cache_clear()


@pytest.mark.soak
def test_corrupted_transform_falls_back_to_smaller_m(tmp_path: Path) -> None:
    """An error of 0.001 in one of 36 entries would silently degrade training.

    Only Winograd's kernels are compiled again. The others call them by name, and keep their cached machine code.
    """
    here = Path(__file__).parent
    left_out = shutil.ignore_patterns("winograd*.nb?", "*.tmp.*", "*.pyc.*")  # also files that other tests are writing
    shutil.copytree(here.parents[2] / "gossip", tmp_path / "gossip", ignore=left_out)
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "NUMBA_CACHE_DIR": ""}
    process = subprocess.run([sys.executable, here / "poisoned.py"], env=environment, capture_output=True, text=True)
    chosen, error = process.stdout.split()
    assert chosen == "2" and 1e-4 < float(error) < np.inf, process.stderr[-2000:]
