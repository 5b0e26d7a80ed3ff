"""Follows docs/tutorials/fine-tuning.md on the CPU: two live members, the plan, and the picture."""

import os
import random
import re
import shlex
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.commands.programs.test_private_files import contents
from tests.commands.programs.test_run import CHECKOUT, QUICK_SITE, finish, start

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[3] / "docs" / "tutorials" / "fine-tuning.md").read_text(encoding="utf-8")
(SCRIPT,) = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
TRY, PLAN, *_ = re.findall(r"^gossip (?:run )?(.+)", PAGE, re.MULTILINE)
(PICTURE,) = re.findall(r"`(\S+\.svg)`", PAGE)
WORDS = [f"w{number}" for number in range(32)]
SAMPLES, STEPS = 168, 60  # 160 samples are for training: three epochs of 20 steps


def prepare(folder: Path) -> None:
    """Write the script, a text, and a tiny model in a folder with the name that the script loads."""
    import tokenizers
    import torch
    import transformers

    model_folder = folder / re.search(r'^MODEL = "(.+)"', SCRIPT, re.MULTILINE)[1]
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=len(WORDS), initializer_range=0.2, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(model_folder)
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, WORDS[0]))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(model_folder)
    (folder / "text.txt").write_text(" ".join(random.Random(0).choices(WORDS[:4], k=128 * SAMPLES)))
    (folder / "finetune.py").write_text(SCRIPT, encoding="utf-8")


def arguments(command: str) -> list[str]:
    return [sys.executable if word == "python" else word for word in shlex.split(command)]


@pytest.mark.soak
@pytest.mark.posix
def test_two_members_train_one_adapter_and_the_plan_leaves_it_alone(tmp_path: Path) -> None:
    pytest.importorskip("peft")
    import torch

    assert "gossip" not in SCRIPT
    prepare(tmp_path)
    inputs = {path.name for path in tmp_path.iterdir()}
    variables = {"CUDA_VISIBLE_DEVICES": "", "PYTHONPATH": QUICK_SITE, "TEST_USES": "transformers peft"}
    output = finish(start(tmp_path, *arguments(TRY), **variables))
    outputs = output, (tmp_path / "runs/torch/nodes/2/output.log").read_text(encoding="utf-8")

    assert all("the mean of 2 members' models" in output for output in outputs)
    assert {path.name for path in tmp_path.iterdir()} - inputs == {"adapter", "checkpoints", "runs"}
    (checkpoint,) = (tmp_path / "checkpoints").glob("[!R]*")  # besides a README.md
    assert 3 < int(checkpoint.name.removeprefix("checkpoint-")) <= STEPS
    schedule = torch.load(checkpoint / "scheduler.pt")
    assert schedule["_last_lr"][0] < 0.05 * schedule["base_lrs"][0], "the schedule ends with the run"
    saved = tmp_path / "adapter", checkpoint
    assert len({(folder / "adapter_model.safetensors").read_bytes() for folder in saved}) == 1
    (loss,) = {float(re.search(r"held-out loss (\S+)", output)[1]) for output in outputs}
    assert loss < 3.7  # about 4.0 before training, and 3.4 after it
    assert PICTURE in output and "bytes" in "".join(ElementTree.parse(tmp_path / PICTURE).getroot().itertext()).lower()

    before = contents(tmp_path)
    path = os.pathsep.join([QUICK_SITE, str(CHECKOUT)])
    variables = os.environ | variables | {"PYTHONPATH": path, "HF_HUB_OFFLINE": "1"}
    command = [sys.executable, "-m", "gossip", *arguments(PLAN)]
    plan = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert plan.returncode == 0, plan.stderr
    assert "speed-up" in plan.stdout and re.search(r"^ *32 ", plan.stdout, re.MULTILINE), plan.stdout
    assert contents(tmp_path) == before
