"""Each file in examples/ runs as its first lines say, for a few steps. Skipped where PyTorch is not installed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")
pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[2] / "examples"


def last_line(folder: Path, *words: str) -> str:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / words[0]), *words[1:]],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout.splitlines()[-1]


def test_digits_and_their_second_use(tmp_path: Path) -> None:
    accuracy = last_line(tmp_path, "digits.py", "--steps", "600", "--save", "digits.pt")
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 85
    accuracy = last_line(tmp_path, "finetune.py", "digits.pt", "--steps", "300")
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 90


def test_a_text(tmp_path: Path) -> None:
    (tmp_path / "book.txt").write_text("the cat sat on the mat, and the dog sat on the cat. " * 400)
    assert float(last_line(tmp_path, "text.py", "book.txt", "--steps", "70").removeprefix("loss ")) < 1.0
