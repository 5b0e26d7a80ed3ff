"""Defines the texts, models and training loop of bench/fine_tune.py and of the table `language-model`.

Each member has a different text.
"""

import os
import pydoc_data.topics
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from peft import LoraConfig, get_peft_model

TEXT_CHARS = 400_000  # each text is truncated to this length
HELD_OUT_SEQUENCES = 16  # the number of evaluation sequences per text
SEQUENCE_LENGTH = 32  # in tokens
DEFAULT_MODEL = "distilbert/distilgpt2"


class Task(NamedTuple):
    """The settings of one fine-tuning run.

    Attributes:
        steps: The number of steps of each member.
        batch: The number of sequences in a step.
        lead: The number of steps that the first member makes before the others join.
        bits: Each member's upload cap, in bits per trained parameter and step. 0 means no cap.
    """

    model: str = DEFAULT_MODEL
    lora: bool = False
    members: int = 2
    steps: int = 40
    batch: int = 1
    rate: float = 5e-5
    seed: int = 1
    lead: int = 0
    bits: float = 0.0


def texts() -> list[str]:
    """Return the three training texts: Shakespeare, Python source code, and Python's manual."""
    shakespeare = Path(os.environ.get("GOSSIP_DATA", "."), "text", "tinyshakespeare.txt").read_text(encoding="utf-8")
    sources = sorted(Path(os.__file__).parent.glob("[a-z]*.py"))[:30]
    source = "".join(path.read_text(encoding="utf-8") for path in sources)
    return [text[:TEXT_CHARS] for text in (shakespeare, source, "".join(pydoc_data.topics.topics.values()))]


class Learner:
    """Fine-tunes with AdamW and a linearly decaying rate. A step takes one batch per text in `text_indices`."""

    def __init__(self, task: Task, text_indices: Sequence[int]) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(task.seed)
        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()
        self.model: Any
        if task.model == "350m":
            self.model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=1024, n_layer=24, n_head=16))
        else:
            self.model = transformers.AutoModelForCausalLM.from_pretrained(task.model, dtype=torch.float32)
        if task.lora:
            self.model = get_peft_model(self.model, LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"))
        self.trainable_parameters = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self.optimizer = torch.optim.AdamW(self.trainable_parameters, task.rate, fused=True)
        tokenizer = transformers.AutoTokenizer.from_pretrained(DEFAULT_MODEL if task.model == "350m" else task.model)
        sequences = [
            torch.tensor(tokenizer(text)["input_ids"]).unfold(0, SEQUENCE_LENGTH, SEQUENCE_LENGTH)
            for text in texts()[: task.members]
        ]
        tails = [text_sequences[len(text_sequences) * 9 // 10 :] for text_sequences in sequences]
        self._held_out = torch.cat([tail[:: len(tail) // HELD_OUT_SEQUENCES][:HELD_OUT_SEQUENCES] for tail in tails])
        self._training_data = [
            (sequences[n][: -len(tails[n])], torch.Generator().manual_seed(10 * task.seed + n)) for n in text_indices
        ]
        self._task = task
        self.cpu_s = 0.0  # total CPU time of the steps, without the optimizer hooks that gossip adds later
        self.optimizer.register_step_post_hook(self._count_cpu)

    def _count_cpu(self, *_: Any) -> None:
        self.cpu_s += time.thread_time() - self._step_started_at

    def step(self, progress: float) -> float:
        self._step_started_at = time.thread_time()
        self.optimizer.zero_grad()
        batch = torch.cat(
            [
                sequences[torch.randint(len(sequences), (self._task.batch,), generator=rng)]
                for sequences, rng in self._training_data
            ]
        )
        self.optimizer.param_groups[0]["lr"] = self._task.rate * (1 - progress)
        self.model(input_ids=batch, labels=batch).loss.backward()
        self.optimizer.step()
        return self.optimizer.param_groups[0]["lr"]

    @torch.no_grad()
    def loss(self) -> float:
        """Return the loss on held-out sequences of all members' texts."""
        batches = self._held_out[: 4 if self._task.model == "350m" else None].split(4)
        return sum(float(self.model.eval()(input_ids=batch, labels=batch).loss) for batch in batches) / len(batches)


class SyntheticLearner(Learner):
    """Imitates training a billion bfloat16 parameters. A step takes a second, and adds noise to one row in 64."""

    def __init__(self, task: Task, text_indices: Sequence[int]) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(task.seed)
        layer = (0.02 * torch.randn(4096, 4096)).bfloat16()
        self.model = torch.nn.ParameterList(layer.clone() for _ in range(60))
        self.trainable_parameters = list(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        torch.manual_seed(text_indices[0])

    def step(self, progress: float) -> float:
        noise = (1 - progress) * 1e-4 * torch.randn(64, 4096)
        if progress < 1:
            for parameter in self.trainable_parameters:
                parameter.data[::64] += noise
        time.sleep(1.0)
        self.optimizer.step()
        return 0.0

    def loss(self) -> float:
        return 0.0
