"""Simulates a swarm that trains a character transformer of about 250,000 parameters, with AdamW.

There are four texts: Shakespeare, and the source, the manual and the C headers of the running Python installation.
"""

import math
import os
import sysconfig
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

import gossip.torch
from gossip.errors import DataError
from gossip.rule import Rule
from harness.grid import temporary_folder
from harness.simulation import mean_bytes_sent

VOCAB_SIZE = 96
WIDTH = 96
HEADS = 3
LAYERS = 2
CONTEXT = 32
BATCH = 8
WARMUP_STEPS = 50
# The learning rate decays to this fraction of its peak.
RATE_SHARE_MIN = 0.02
TEXT_CHARS_MAX = 700_000
# Each text is cut into pages of this many characters.
PAGE_CHARS = 1000
HELD_OUT_EVERY = 20  # one page in 20 is held out
SEQUENCES_PER_PAGE = 3  # the loss is evaluated on the first sequences of each held-out page
DELAY_S = 0.003  # one-way latency
CONTROL_BYTES_PER_S = 3000  # bandwidth on top of the budget, for membership and progress messages


class Setting(NamedTuple):
    """The settings of one run.

    Attributes:
        steps: The planned number of steps of each member.
        rate: The peak learning rate.
        bits: The communication budget, in bits per parameter and step.
        step_s: The duration of a step in seconds.
    """

    split: str
    steps: int
    rate: float
    seed: int
    bits: float = math.inf
    members: int = 4
    step_s: float = 0.02

    def upload_bytes_per_s(self, parameters: int) -> float:
        """Return the upload bandwidth that the budget allows for a model of this size."""
        return self.bits * parameters / 8 / self.step_s + CONTROL_BYTES_PER_S


@cache
def texts() -> list[tuple[Tensor, Tensor]]:
    """Return each text's training tokens and held-out sequences. Raises DataError if a text is missing."""
    library, headers = (Path(sysconfig.get_path(name)) for name in ("stdlib", "include"))
    return [
        _load_text(Path(os.environ.get("GOSSIP_DATA", ".")), "text/tinyshakespeare.txt"),
        _load_text(library, "*.py"),
        _load_text(library, "pydoc_data/topics.py"),
        _load_text(headers, "**/*.h"),
    ]


def _load_text(folder: Path, pattern: str) -> tuple[Tensor, Tensor]:
    characters = b" ".join(b"".join(path.read_bytes() for path in sorted(folder.glob(pattern))).split())
    if len(characters) < HELD_OUT_EVERY * PAGE_CHARS:
        raise DataError(f"{folder / pattern}: expected a text there; analysis/README.md says what is needed")
    tokens = torch.frombuffer(bytearray(characters[:TEXT_CHARS_MAX]), dtype=torch.uint8).long().clamp(32, 127) - 32
    pages = tokens.unfold(0, PAGE_CHARS, PAGE_CHARS)
    is_held_out = torch.arange(len(pages)) % HELD_OUT_EVERY == 0
    held_out = pages[is_held_out, : SEQUENCES_PER_PAGE * (CONTEXT + 1)]
    return pages[~is_held_out].flatten(), held_out.reshape(-1, CONTEXT + 1)


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.ReLU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        queries, keys, values = self.qkv(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Parameter(0.1 * torch.randn(VOCAB_SIZE, WIDTH))
        self.positions = nn.Parameter(0.1 * torch.randn(CONTEXT, WIDTH))
        self.layers = nn.Sequential(
            *(Layer() for _ in range(LAYERS)), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCAB_SIZE)
        )

    def forward(self, sequences: Tensor) -> Tensor:
        """Return the next-character prediction loss for `sequences`, int64[batch, CONTEXT + 1]."""
        logits = self.layers(functional.embedding(sequences[:, :-1], self.letters) + self.positions)
        return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


class Learner:
    """Trains one member's transformer."""

    def __init__(self, setting: Setting, number: int) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(setting.seed)
        self.model = Transformer()
        self.steps = 0
        self._setting = setting
        self.optimizer = torch.optim.AdamW(self.model.parameters(), setting.rate, (0.9, 0.99), fused=True)
        member_texts = texts() if setting.split == "iid" else [texts()[number % len(texts())]]
        self._sequences = torch.cat([train for train, _ in member_texts])[:-1].unfold(0, CONTEXT + 1, 1)
        self._rng = torch.Generator().manual_seed(100 * setting.seed + number)

    def step(self, progress: float) -> None:
        """Make one training step. The rate warms up, and decays in the second half of the member's own steps."""
        self.steps += 1
        share = min(1, self.steps / WARMUP_STEPS, max(RATE_SHARE_MIN, 2 - 2 * self.steps / self._setting.steps))
        self.optimizer.param_groups[0]["lr"] = share * self._setting.rate
        self.optimizer.zero_grad()
        self.model(self._sequences[torch.randint(len(self._sequences), (BATCH,), generator=self._rng)]).backward()
        self.optimizer.step()

    @torch.no_grad()
    def loss(self, limit: int | None = None) -> float:
        """Return the mean held-out loss over all texts, optionally on only the first `limit` sequences of each."""
        return fmean(float(self.model(held_out[:limit])) for _, held_out in texts())


def _parameter_count() -> int:
    return sum(parameter.numel() for parameter in Transformer().parameters())


def simulate_swarm(setting: Setting, rule: Rule) -> dict[str, float]:
    """Simulate a gossip swarm, and return its mean loss and communication costs."""
    learners: dict[int, Learner] = {}

    def member(number: int) -> tuple[Any, ...]:
        learner = learners[number] = Learner(setting, number)
        # Evaluate only one sequence per text during the run, because only the final loss is reported.
        return learner.model, learner.optimizer, learner.step, partial(learner.loss, 1)

    with temporary_folder() as folder:
        run = gossip.torch.simulate(
            member,
            members=setting.members,
            steps=setting.steps * setting.members,
            scaling="none",
            step_s=setting.step_s,
            seed=setting.seed,
            together=True,
            rule=rule,
            folder=folder,
            upload_bytes_per_s=setting.upload_bytes_per_s(_parameter_count()),
            delay_s=DELAY_S,
        )
    loss = fmean(learner.loss() for learner in learners.values())
    return {"loss": loss, "MB": mean_bytes_sent(run.result) / 1e6, "seconds": run.result["virtual_s"]}
