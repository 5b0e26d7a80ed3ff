"""Runs the examples of gossip.arrays and gossip.keras as a user would, with fewer steps."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "package", "steps", "percent_min"),
    [
        ("flax_digits", "flax", 600, 60),
        ("keras_digits", "keras", 300, 60),
        ("autograd_convnet", "autograd", 200, 50),
        ("regression", "sklearn", 600, 45),
    ],
)
def test_example_learns(name: str, package: str, steps: int, percent_min: float, tmp_path: Path) -> None:
    if find_spec(package) is None:
        pytest.skip(f"needs {package}")
    command = [sys.executable, EXAMPLES / f"{name}.py", "--steps", str(steps), "--listen", "tcp://127.0.0.1:0"]
    command += ["--seed", "1"]
    environment = os.environ | {"KERAS_BACKEND": "jax", "KERAS_HOME": str(tmp_path)}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    print(result.stdout.splitlines()[-1])
    assert float(result.stdout.split()[-1].rstrip("%")) > percent_min
