"""Runs the tests of Keras once for each backend, in a process of its own."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.slow
@pytest.mark.timeout(900)  # for dozens of tests, each of which has the usual limit
@pytest.mark.soak_except("jax", "tensorflow")
@pytest.mark.parametrize(
    ("backend", "selection"),
    [
        pytest.param("jax", ("-m", "slow and not soak"), id="jax"),
        # The one live test of PyTorch's backend is in tests/commands/programs/test_run.py.
        pytest.param("tensorflow", ("-m", "slow", "-k", "small-adam"), id="tensorflow"),
        *(pytest.param(name, ("-m", "slow"), id=f"{name}-all") for name in ("jax", "tensorflow", "torch")),
    ],
)
def test_keras_on(backend: str, selection: tuple[str, ...], tmp_path: Path) -> None:
    """To run one of these tests: KERAS_BACKEND=jax pytest -m slow tests/interfaces/test_keras.py -k NAME"""
    if not (find_spec("keras") and find_spec(backend)):
        pytest.skip(f"needs keras and {backend}")
    files = HERE / "test_behaviours.py", HERE / "test_keras.py"
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--basetemp", tmp_path / "t"]
    environment = os.environ | {"KERAS_BACKEND": backend, "KERAS_HOME": str(tmp_path)}
    environment |= {"PYTHONPATH": str(HERE.parent / "plugins/quick_site"), "TEST_USES": "jax scipy"}
    result = subprocess.run([*command, *selection, *files], env=environment, capture_output=True, text=True)
    assert result.returncode == 0 and "skipped" not in result.stdout.splitlines()[-1], result.stdout + result.stderr
