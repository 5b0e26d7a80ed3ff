"""Defines the models and data of the recipes: a character GPT and its fine-tuning, LoRA, and a convnet."""

import copy
import math
import os
import sysconfig
from functools import cache
from pathlib import Path
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossip.errors import DataError
from harness.workloads import cached_dataset

TEXT_CHARS_MAX = 1_200_000
HELD_OUT_SHARE = 0.1  # the end of a text, as in nanoGPT
EVALUATION_BATCH = 16


class Problem(Protocol):
    """A model and its data."""

    def new_model(self) -> nn.Module: ...

    def loss(self, model: nn.Module, batch: int, rng: torch.Generator, part: tuple[int, int]) -> Tensor:
        """Return the loss on a random batch from the `part` (number, count) of the training data. Parts are non-IID."""

    def quality(self, model: nn.Module) -> dict[str, float]:
        """Return the held-out "loss", or the "accuracy" in percent."""


@cache
def read_text(name: str) -> str:
    """Return "shakespeare", or "python", the source of the running Python. Raises DataError if it is missing."""
    if name == "python":
        paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        return " ".join(" ".join(path.read_text(encoding="utf-8") for path in paths).split())[:TEXT_CHARS_MAX]
    path = Path(os.environ.get("GOSSIP_DATA", "."), "text", "tinyshakespeare.txt")
    if not path.is_file():
        raise DataError(f"{path}: expected a text there; analysis/README.md says what is needed")
    return path.read_text(encoding="utf-8")


def _ascii_codes(text: str) -> Tensor:
    return torch.frombuffer(bytearray(read_text(text).encode("ascii", "replace")), dtype=torch.uint8)


class NextToken:
    """Base class for predicting each next token. At most `held_out_tokens` of the held-out part are evaluated."""

    def __init__(self, tokens: Tensor, context: int, held_out_tokens: int) -> None:
        train, held_out = tokens.tensor_split([int((1 - HELD_OUT_SHARE) * len(tokens))])
        self.train = train.unfold(0, context + 1, 1)
        sequences = held_out.unfold(0, context + 1, context + 1)
        self._held_out = sequences[:: math.ceil(len(held_out) / held_out_tokens)]

    def _logits(self, model: nn.Module, tokens: Tensor) -> Tensor:
        return model(tokens)

    def _loss_on(self, model: nn.Module, sequences: Tensor) -> Tensor:
        logits = self._logits(model, sequences[:, :-1])
        return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())

    def loss(self, model: nn.Module, batch: int, rng: torch.Generator, part: tuple[int, int]) -> Tensor:
        sequences = self.train.tensor_split(part[1])[part[0]]
        return self._loss_on(model, sequences[torch.randint(len(sequences), (batch,), generator=rng)])

    @torch.no_grad()
    def quality(self, model: nn.Module) -> dict[str, float]:
        batches = self._held_out.split(EVALUATION_BATCH)
        return {"loss": sum(len(batch) * float(self._loss_on(model, batch)) for batch in batches) / len(self._held_out)}


class Block(nn.Module):
    """A transformer block without biases, normalised before each branch."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(width, bias=False) for _ in range(2))
        self.attention_in = nn.Linear(width, 3 * width, bias=False)
        self.attention_out = nn.Linear(width, width, bias=False)
        self.mlp_in = nn.Linear(width, 4 * width, bias=False)
        self.mlp_out = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        heads = self.attention_in(self.norms[0](x)).unflatten(2, (3, Gpt.HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.attention_out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp_out(functional.gelu(self.mlp_in(self.norms[1](x))))


class Gpt(nn.Module):
    """A transformer with GPT-2's tied embeddings and initialisation (Radford et al. 2019)."""

    HEADS = 4

    def __init__(self, letters: int, context: int, width: int, layers: int) -> None:
        super().__init__()
        self.letters = nn.Embedding(letters, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width, bias=False)
        for name, tensor in self.named_parameters():
            if tensor.ndim > 1:
                nn.init.normal_(tensor, std=0.02 / math.sqrt(2 * layers if "_out" in name else 1))

    def forward(self, tokens: Tensor) -> Tensor:
        return self.norm(self.blocks(self.letters(tokens) + self.positions.weight)) @ self.letters.weight.T


class Characters(NextToken):
    """A `Gpt` that learns a text's characters from scratch."""

    def __init__(self, text: str, context: int, width: int, layers: int) -> None:
        letters, tokens = _ascii_codes(text).unique(return_inverse=True)
        super().__init__(tokens, context, held_out_tokens=40_000)
        self._shape = len(letters), context, width, layers

    def new_model(self) -> nn.Module:
        return Gpt(*self._shape)


class OneEpoch(NextToken):
    """A small `Gpt` that has learnt one text, and is fine-tuned on so little of the other that it soon overfits."""

    SEQUENCES = 480
    CONTEXT = 32
    PRETRAINING_STEPS = 1000

    def __init__(self, text: str) -> None:
        super().__init__(_ascii_codes(text).long(), self.CONTEXT, held_out_tokens=40_000)
        self.train = self.train[:: self.CONTEXT + 1][: self.SEQUENCES]
        self._order: list[int] = []  # the rest of the epoch, which members divide as they would a DataLoader
        rng = torch.Generator().manual_seed(0)
        earlier = NextToken(_ascii_codes("python" if text != "python" else "shakespeare").long(), self.CONTEXT, 1000)
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self._pretrained = Gpt(128, self.CONTEXT, width=64, layers=2)
        optimizer = torch.optim.AdamW(self._pretrained.parameters(), 2e-3, fused=True)
        for _ in range(self.PRETRAINING_STEPS):
            earlier.loss(self._pretrained, 8, rng, (0, 1)).backward()
            optimizer.step()
            optimizer.zero_grad()

    def new_model(self) -> nn.Module:
        self._order = []
        return copy.deepcopy(self._pretrained)

    def loss(self, model: nn.Module, batch: int, rng: torch.Generator, part: tuple[int, int]) -> Tensor:
        order = self._order or torch.randperm(self.SEQUENCES, generator=rng).tolist()
        self._order = order[batch:]
        return self._loss_on(model, self.train[order[:batch]])


class PretrainedLora(NextToken):
    """distilgpt2 with PEFT's default LoRA matrices, half of which begin at zero."""

    NAME = "distilbert/distilgpt2"

    def __init__(self, text: str) -> None:
        import transformers

        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()
        tokenizer = transformers.AutoTokenizer.from_pretrained(self.NAME)
        super().__init__(torch.tensor(tokenizer(read_text(text)[:200_000]).input_ids), 32, held_out_tokens=2200)
        self._pretrained = transformers.AutoModelForCausalLM.from_pretrained(self.NAME).requires_grad_(False)

    def new_model(self) -> nn.Module:
        from peft import LoraConfig, get_peft_model

        frozen = {id(tensor): tensor for tensor in self._pretrained.parameters()}  # shared, to save memory
        model = copy.deepcopy(self._pretrained, frozen)
        return get_peft_model(model, LoraConfig(lora_alpha=16, fan_in_fan_out=True)).eval()

    def _logits(self, model: nn.Module, tokens: Tensor) -> Tensor:
        return model(tokens).logits


class Pictures:
    """A convnet with batch normalisation, on CIFAR-10 or MNIST. A part of the data has mostly a few classes."""

    FILTERS = (16, 32, 64)
    MIXED_SHARE = 0.2  # of the samples, which are dealt to the parts at random

    def __init__(self, data: str) -> None:
        dataset = cached_dataset(data)
        self._images, self._test_images = map(torch.tensor, (dataset.train_images, dataset.test_images))
        self._labels, self._test_labels = (torch.tensor(y).long() for y in (dataset.train_labels, dataset.test_labels))
        rng = torch.Generator().manual_seed(0)
        is_mixed = torch.rand(len(self._labels), generator=rng) < self.MIXED_SHARE
        self._owners = torch.where(is_mixed, torch.randint(840, self._labels.shape, generator=rng), self._labels)
        self._part = cache(lambda number, count: (self._owners % count == number).nonzero()[:, 0])

    def new_model(self) -> nn.Module:
        channels = (self._images.shape[-1], *self.FILTERS)
        layers = [
            layer
            for inputs, outputs in zip(channels, self.FILTERS, strict=False)
            for layer in (nn.Conv2d(inputs, outputs, 3, 2, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())
        ]
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(4 * self.FILTERS[-1], 10))

    def _logits(self, model: nn.Module, images: Tensor) -> Tensor:
        return model(images.permute(0, 3, 1, 2) / 64 - 2)

    def loss(self, model: nn.Module, batch: int, rng: torch.Generator, part: tuple[int, int]) -> Tensor:
        samples = self._part(*part)
        chosen = samples[torch.randint(len(samples), (batch,), generator=rng)]
        return functional.cross_entropy(self._logits(model, self._images[chosen]), self._labels[chosen])

    @torch.no_grad()
    def quality(self, model: nn.Module) -> dict[str, float]:
        model.eval()
        predictions = torch.cat([self._logits(model, images).argmax(1) for images in self._test_images.split(250)])
        return {"accuracy": 100 * float((predictions == self._test_labels).float().mean())}
