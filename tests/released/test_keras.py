"""Tests that a Keras script resumes from an earlier release's backup, and that `gossip.keras` keeps its names."""

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.released.archives import CHECKOUT
from tests.released.readers import read_json

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released"), pytest.mark.usefixtures("files")]


@pytest.mark.parametrize("release", ["dfcc36a8"])
def test_keras_resumes_its_backup_and_keeps_its_interface(tmp_path: Path) -> None:
    """One process checks both, because Keras takes seconds to import.

    The run folder was copied before the first step, so only gossip_progress.json says how far the run was.
    """
    if not (find_spec("keras") and find_spec("jax")):
        pytest.skip("needs keras and jax")
    environment = os.environ | {"KERAS_BACKEND": "jax", "KERAS_HOME": str(tmp_path), "PYTHONPATH": str(CHECKOUT)}
    printed = subprocess.check_output([sys.executable, "-m", "tests.released.keras_fit"], env=environment)
    found = json.loads(printed.splitlines()[-1])
    assert found["interface_changes"] == []
    assert found["start"] == read_json("keras/at-backup.json")
    assert found["final_iterations"] == 40
