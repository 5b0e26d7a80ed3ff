"""Defines the character-level language modelling task of the PyTorch benchmarks, and a member that trains on it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from harness import CHECKOUT

sys.path.append(str(CHECKOUT / "examples"))
from text import LENGTH, LETTERS, CharTransformer  # LENGTH is the sequence length, and LETTERS the vocabulary size

Samples = tuple[Tensor, Tensor]  # inputs and labels


class Task(NamedTuple):
    model: Callable[[], nn.Module]
    shards: Sequence[Samples]  # one for each member
    held_out: Samples
    batch: int


def tokenise_and_split(text: str) -> tuple[Tensor, Tensor]:
    """Convert a text to character tokens, and split them into 90 % for training and 10 % for evaluation."""
    tokens = torch.tensor([min(ord(letter), LETTERS - 1) for letter in text])
    return tokens.tensor_split([int(0.9 * len(tokens))])


def text_task(shards: Sequence[Tensor], held_out: Sequence[Tensor], test_sequences: int, **shape: int) -> Task:
    """Build a task in which a transformer predicts the next character.

    Args:
        shards: Each member's training tokens.
        held_out: The tokens of each evaluation text.
        test_sequences: The number of sequences to draw from each evaluation text.
        **shape: The transformer's `width` and `layers`.
    """
    generator = torch.Generator().manual_seed(7)
    train_windows, test_windows = (
        [tokens[:-1].unfold(0, LENGTH + 1, 1) for tokens in texts] for texts in (shards, held_out)
    )
    test = torch.cat(
        [windows[torch.randint(len(windows), (test_sequences,), generator=generator)] for windows in test_windows]
    )
    *train, test = [(windows[:, :-1], windows[:, 1:]) for windows in (*train_windows, test)]
    return Task(partial(CharTransformer, **shape), train, test, batch=8)


def single_text_task(path: Path, split: str, members: int) -> Task:
    """Build a task on one text file, for a transformer of a million parameters.

    With the split "mixed", each member trains on the whole text. With "parts", each gets a separate part of it.
    """
    train, held_out = tokenise_and_split(path.read_text(encoding="utf-8"))
    shards = train.tensor_split(members) if split == "parts" else [train] * members
    return text_task(shards, [held_out], 64, width=144, layers=4)


class Member:
    """A model and its AdamW optimizer, on one thread. Members with the same seed start with the same model."""

    def __init__(self, task: Task, shards: Sequence[int], rate: float, seed: int = 1, beta2: float = 0.999) -> None:
        """Create a member that takes a batch of each of `shards` per step. Using all shards equals all-reduce."""
        torch.set_num_threads(1)
        torch.manual_seed(seed)
        self.task = task
        self.model = task.model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=rate, betas=(0.9, beta2))
        self._shards = [(*task.shards[n], torch.Generator().manual_seed(100 * seed + n)) for n in shards]

    def step(self) -> None:
        self.optimizer.zero_grad()
        for inputs, labels, rng in self._shards:
            indices = torch.randint(len(labels), (self.task.batch,), generator=rng)
            loss = nn.functional.cross_entropy(self.model(inputs[indices]).movedim(-1, 1), labels[indices])
            (loss / len(self._shards)).backward()
        self.optimizer.step()

    @torch.no_grad()
    def loss(self) -> float:
        """Return the loss on the held-out samples."""
        inputs, labels = self.task.held_out
        logits = self.model.eval()(inputs).movedim(-1, 1)
        self.model.train()
        return float(nn.functional.cross_entropy(logits, labels))
