"""Runs each script in examples/ for a few steps. Skipped where PyTorch is not installed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")
pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[2] / "examples"


def last_line(folder: Path, *arguments: str) -> str:
    process = subprocess.run(
        [sys.executable, str(EXAMPLES / arguments[0]), *arguments[1:]],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr[-2000:]
    return process.stdout.splitlines()[-1]


def test_the_tutorials_loop_learns(tmp_path: Path) -> None:
    page = (EXAMPLES.parent / "docs" / "tutorials" / "pytorch.md").read_text(encoding="utf-8")
    script = page.split("```python\n")[1].partition("```")[0]
    (tmp_path / "loop.py").write_text(re.sub(r"steps=[0-9_]+", "steps=600", script))
    accuracy = last_line(tmp_path, str(tmp_path / "loop.py"))
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 90


def test_digits_and_finetune_examples_learn(tmp_path: Path) -> None:
    accuracy = last_line(tmp_path, "digits.py", "--steps", "600", "--save", "digits.pt")
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 85
    accuracy = last_line(tmp_path, "finetune.py", "digits.pt", "--steps", "300")
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 90


def test_text_example_learns(tmp_path: Path) -> None:
    (tmp_path / "book.txt").write_text("the cat sat on the mat, and the dog sat on the cat. " * 400)
    assert float(last_line(tmp_path, "text.py", "book.txt", "--steps", "70").removeprefix("loss ")) < 1.0


@pytest.mark.parametrize("extra_options", [[], ["--full"]])
def test_a_language_model_is_fine_tuned_and_saved(tmp_path: Path, extra_options: list[str]) -> None:
    transformers = pytest.importorskip("transformers")
    _ = pytest.importorskip("peft")
    transformers.set_seed(1)
    config = transformers.GPT2Config(vocab_size=384, n_positions=128, n_embd=32, n_layer=1, n_head=2)
    initial_model = transformers.GPT2LMHeadModel(config)
    initial_model.save_pretrained(tmp_path / "tiny")
    transformers.ByT5Tokenizer().save_pretrained(tmp_path / "tiny")
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "a.txt").write_text("the cat sat in the café. " * 60, encoding="utf-16")
    (tmp_path / "b.txt").write_text("the dog sat in the café. " * 60, encoding="utf-8-sig")
    options = "--model", "tiny", "--steps", "20", "--rate", "0.01", "--save", "out", *extra_options
    before, after = re.findall(r"\d\.\d+", last_line(tmp_path, "language_model.py", "notes", "b.txt", *options))
    assert float(after) < float(before) - 0.1
    saved = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out").transformer
    assert not saved.h[0].mlp.c_fc.weight.equal(initial_model.transformer.h[0].mlp.c_fc.weight)
    assert saved.wpe.weight.equal(initial_model.transformer.wpe.weight) == (not extra_options)
