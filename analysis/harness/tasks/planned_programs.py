"""The programs of bench/plan_accuracy.py. `python -m` with a name trains one, with steps that sleep to their time.

Importing this adds its recipes to those of recipes/runner.py, so that they can be simulated.
"""

import json
import sys
import time
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from harness.tasks.recipes.problems import Characters, Pictures
from harness.tasks.recipes.runner import PICTURES, RECIPES, TEXTS, Learner, Recipe, Run

TRAINER_STEPS, TRAINER_STEP_S = 400, 0.6


class Perceptron(Pictures):
    """A classifier with one hidden layer."""

    def new_model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(self._images[0].numel(), 64), nn.ReLU(), nn.Linear(64, 10))

    def _logits(self, model: nn.Module, images: Tensor) -> Tensor:
        return model(images / 255)


class Autoencoder(Pictures):
    """Reproduces pictures from 16 numbers."""

    def new_model(self) -> nn.Module:
        pixels = self._images[0].numel()
        hidden = nn.Linear(pixels, 48), nn.GELU(), nn.Linear(48, 16), nn.Linear(16, 48), nn.GELU()
        return nn.Sequential(*hidden, nn.Linear(48, pixels))

    def loss(self, model: nn.Module, batch: int, rng: torch.Generator, part: tuple[int, int]) -> Tensor:
        pixels = self._images[torch.randint(len(self._images), (batch,), generator=rng)].flatten(1) / 255
        return functional.mse_loss(model(pixels), pixels)

    def quality(self, model: nn.Module) -> dict[str, float]:
        return {}


class Lstm(nn.Module):
    def __init__(self, letters: int, width: int) -> None:
        super().__init__()
        self.letters, self.out = nn.Embedding(letters, width), nn.Linear(width, letters)
        self.lstm = nn.LSTM(width, width, batch_first=True)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.out(self.lstm(self.letters(tokens))[0])


class RecurrentCharacters(Characters):
    def new_model(self) -> nn.Module:
        letters, _, width, _ = self._shape
        return Lstm(letters, width)


_constant_rate = partial(Recipe, warmup=1e-6, final_rate=1.0)
_recurrent = partial(RecurrentCharacters, context=24, width=48, layers=1)
RECIPES |= {
    "adam-mlp": _constant_rate(Perceptron, PICTURES[::-1], "adamw", 1000, 64, 1e-3, 0.1),
    "sgd-mlp": _constant_rate(Perceptron, PICTURES[::-1], "sgd", 600, 128, 0.05, 0.1),
    "lstm": _constant_rate(_recurrent, TEXTS, "adamw", 1200, 16, 3e-3, 0.1),
    "autoencoder": Recipe(Autoencoder, PICTURES[::-1], "adamw", 800, 128, 2e-3, 0.25),
}


def train_recipe(name: str) -> None:
    import gossip.torch

    recipe, learner = RECIPES[name], Learner(Run(name, "gossip"))
    for group in learner.optimizers[0].param_groups:
        group["lr"] = recipe.rate
    with gossip.torch.join(learner.model, learner.optimizers, steps=recipe.steps) as swarm:
        while not swarm.is_over:
            step_ends_at = time.perf_counter() + recipe.step_s
            learner.step(swarm.progress)
            time.sleep(max(0.0, step_ends_at - time.perf_counter()))


def train_lora_with_trainer() -> None:
    """Train adapters of a small random Llama with Hugging Face's Trainer. Print its steps and times."""
    import peft
    import transformers

    times = {"steps": 0.0}

    class Clock(transformers.TrainerCallback):
        ends_at = 0.0

        def on_step_begin(self, *_: Any, **__: Any) -> None:
            time.sleep(max(0.0, self.ends_at - time.time()))
            self.ends_at = time.time() + TRAINER_STEP_S
            times.setdefault("began", time.time())
            times["steps"] += 1
            times["last_step_at"] = time.time()

    transformers.set_seed(1)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
    llama = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=65, **sizes))
    model = peft.get_peft_model(llama, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    sequences = Characters(TEXTS[0], context=31, width=0, layers=0).train[::32][:8000]
    arguments = transformers.TrainingArguments(
        "adapter", max_steps=TRAINER_STEPS, per_device_train_batch_size=4, learning_rate=1e-3, disable_tqdm=True
    )
    samples = [{"input_ids": tokens, "labels": tokens} for tokens in sequences]
    transformers.Trainer(model, arguments, train_dataset=samples, callbacks=[Clock()]).train()
    print(json.dumps(times | {"ended": time.time()}, sort_keys=True))


if __name__ == "__main__":
    train_lora_with_trainer() if sys.argv[1] == "trainer-lora" else train_recipe(sys.argv[1])
