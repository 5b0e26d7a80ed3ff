"""Runs each script in examples/ for a few steps. Skipped where PyTorch is not installed."""

import re
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from tests.torch.fork_server import ForkServer

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
EXAMPLES = Path(__file__).parents[2] / "examples"
# As `python SCRIPT ARGUMENTS`.
RUN_SCRIPT = """
import os, runpy, sys
script = sys.argv.pop(1)
sys.path.insert(0, os.path.dirname(script))
runpy.run_path(script, run_name="__main__")
print("succeeded")
"""


def last_line(forks: ForkServer, folder: Path, example: str | Path, *arguments: str) -> str:
    lines = forks.start(RUN_SCRIPT, folder, str(EXAMPLES / example), *arguments).stdout.read().splitlines()
    assert lines[-1:] == ["succeeded"], "the example has failed; see its standard error"
    return lines[-2]


def test_the_manuals_loop_learns(forks: ForkServer, tmp_path: Path) -> None:
    page = (EXAMPLES.parent / "docs" / "torch.md").read_text(encoding="utf-8")
    script = page.partition("`loop.py`:")[2].split("```python\n")[1].partition("```")[0]
    (tmp_path / "loop.py").write_text(re.sub(r"steps=[0-9_]+", "steps=600", script))
    accuracy = last_line(forks, tmp_path, tmp_path / "loop.py")
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 90


@pytest.mark.soak
def test_digits_and_finetune_examples_learn(forks: ForkServer, tmp_path: Path) -> None:
    accuracy = last_line(forks, tmp_path, "digits.py", "--steps", "800", "--save", "digits.pt")
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 85
    accuracy = last_line(forks, tmp_path, "finetune.py", "digits.pt", "--steps", "600")
    assert float(accuracy.removeprefix("accuracy ").rstrip("%")) > 90


@pytest.mark.soak
def test_text_example_learns(forks: ForkServer, tmp_path: Path) -> None:
    (tmp_path / "book.txt").write_text("the cat sat on the mat, and the dog sat on the cat. " * 400)
    assert float(last_line(forks, tmp_path, "text.py", "book.txt", "--steps", "70").removeprefix("loss ")) < 1.0


@pytest.mark.soak_except("extra_options1")
@pytest.mark.parametrize("extra_options", [[], ["--full"]])
def test_a_language_model_is_fine_tuned_and_saved(forks: ForkServer, tmp_path: Path, extra_options: list[str]) -> None:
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
    before, after = re.findall(r"\d\.\d+", last_line(forks, tmp_path, "language_model.py", "notes", "b.txt", *options))
    assert float(after) < float(before) - 0.1
    saved = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out").transformer
    assert not saved.h[0].mlp.c_fc.weight.equal(initial_model.transformer.h[0].mlp.c_fc.weight)
    assert saved.wpe.weight.equal(initial_model.transformer.wpe.weight) == (not extra_options)
