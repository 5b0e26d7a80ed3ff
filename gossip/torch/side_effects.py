"""Calls the user's code without changing the state of the user's program."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import numpy as np
import torch
from torch import nn

from gossip.errors import SpecError

Result = TypeVar("Result")


@contextmanager
def random_state_kept(model: nn.Module) -> Iterator[None]:
    """Restores the global generators of Python, NumPy and PyTorch, and those of the model's CUDA devices."""
    python, numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(list({each.device for each in model.parameters() if each.is_cuda})):
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)


def evaluate(model: nn.Module, loss: Callable[[], float]) -> float:
    """The user's `loss=`, called as `without_side_effects` does. Raises SpecError if it always fails."""

    def number() -> float:
        found = loss()
        return float(found.detach() if isinstance(found, torch.Tensor) else found)

    return without_side_effects(model, number, "loss=", "that returns one number. Correct it, or join without it")


def without_side_effects(model: nn.Module, call: Callable[[], Result], name: str, expected: str) -> Result:
    """Call a user's function in evaluation mode and without gradients, if it allows that.

    A physics-informed loss needs gradients, and detection models return a loss only in training mode.

    Raises:
        SpecError: If it always fails. The message has its `name`, and ends with what is `expected` of it.
    """
    for is_training, has_gradients in (False, False), (False, True), (True, True):
        with _model_kept(model), random_state_kept(model), torch.set_grad_enabled(has_gradients):
            for each in model.modules():
                each.training &= is_training  # `eval` may be overridden to do more, such as merging LoRA's weights
            try:
                return call()
            except Exception as error:
                failure = error
    raise SpecError(f"{name} has raised {failure!r}; expected a function without arguments {expected}") from failure


@contextmanager
def _model_kept(model: nn.Module) -> Iterator[None]:
    """Restores each layer's mode, the gradients and the buffers."""
    modes = [(each, each.training) for each in model.modules()]
    gradients = [(each, each.grad) for each in model.parameters()]
    buffers = [(each, each.clone()) for each in model.buffers() if each.layout == torch.strided]
    for each, _ in gradients:
        each.grad = None
    try:
        yield
    finally:
        for layer, mode in modes:
            layer.training = mode
        for each, gradient in gradients:
            each.grad = gradient
        for buffer, values in buffers:
            if buffer.shape == values.shape and not torch.equal(buffer, values):
                buffer.data.copy_(values)
