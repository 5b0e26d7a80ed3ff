"""Runs the tests of Keras once for each backend, in a process of its own."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

HERE = Path(__file__).parent
# The tests that reach code of one backend: how variables are read and written, and how the rate enters the step.
OF_BACKENDS = (
    "small-adam or streamed-adam or newcomer or factor or single_member or within_an_epoch or in_parts or dispatch"
    " or accumulated or once_they_change or adapted or healthy or inputs_scale or several_devices or held_steps"
    " or restarted_member or final_file"
)


@pytest.mark.slow
@pytest.mark.timeout(900)  # for up to two dozen tests, each of which has the usual limit
@pytest.mark.parametrize(
    ("backend", "selection"),
    [
        pytest.param("jax", "", id="jax"),
        *(pytest.param(name, OF_BACKENDS, id=name) for name in ("tensorflow", "torch")),
        *(pytest.param(name, "", id=f"{name}-all", marks=pytest.mark.soak) for name in ("tensorflow", "torch")),
    ],
)
def test_keras_on(backend: str, selection: str, tmp_path: Path) -> None:
    """To run one of these tests: KERAS_BACKEND=jax pytest -m slow tests/interfaces/test_keras.py -k NAME"""
    if not (find_spec("keras") and find_spec(backend)):
        pytest.skip(f"needs keras and {backend}")
    files = HERE / "test_behaviours.py", HERE / "test_keras.py"
    command = [sys.executable, "-m", "pytest", "-m", "slow", "-p", "no:cacheprovider", "--basetemp", tmp_path / "t"]
    environment = os.environ | {"KERAS_BACKEND": backend, "KERAS_HOME": str(tmp_path)}
    result = subprocess.run([*command, "-k", selection, *files], env=environment, capture_output=True, text=True)
    assert result.returncode == 0 and "skipped" not in result.stdout.splitlines()[-1], result.stdout + result.stderr
