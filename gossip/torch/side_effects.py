"""Calls the user's code without changing the state of the user's program."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import nn

from gossip.errors import SpecError


@contextmanager
def preserve_random_state(model: nn.Module) -> Iterator[None]:
    """Restore the global generators of Python, NumPy, PyTorch and the model's CUDA devices on exit."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    try:
        with torch.random.fork_rng(list({parameter.device for parameter in model.parameters() if parameter.is_cuda})):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def evaluate(model: nn.Module, loss: Callable[[], float]) -> float:
    """Call the function that the user passed to `join` as `loss`, without side effects on the model.

    Raises:
        SpecError: If the function fails in every mode that `without_side_effects` tries.
    """

    def loss_as_float() -> float:
        value = loss()
        return float(value.detach() if isinstance(value, torch.Tensor) else value)

    return without_side_effects(
        model, loss_as_float, "loss=", "that returns one number. Correct it, or join without it"
    )


def without_side_effects[Result](model: nn.Module, call: Callable[[], Result], name: str, expected: str) -> Result:
    """Call a user's function in evaluation mode without gradients, and retry in other modes if it fails.

    A physics-informed loss needs gradients, and detection models return a loss only in training mode.

    Raises:
        SpecError: If it fails in every mode. The message starts with `name`, and ends with what is `expected` of it.
    """
    for is_training, has_gradients in (False, False), (False, True), (True, True):
        with _preserve_model_state(model), preserve_random_state(model), torch.set_grad_enabled(has_gradients):
            for module in model.modules():
                # Set the flag directly, because `eval()` may be overridden to do more, such as merging LoRA's weights.
                module.training &= is_training
            try:
                return call()
            except Exception as error:
                failure = error
    raise SpecError(f"{name} has raised {failure!r}; expected a function without arguments {expected}") from failure


@contextmanager
def _preserve_model_state(model: nn.Module) -> Iterator[None]:
    """Restore each layer's mode, the gradients and the buffers on exit."""
    modes = [(module, module.training) for module in model.modules()]
    gradients = [(parameter, parameter.grad) for parameter in model.parameters()]
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers() if buffer.layout == torch.strided]
    for parameter, _ in gradients:
        parameter.grad = None
    try:
        yield
    finally:
        for layer, mode in modes:
            layer.training = mode
        for parameter, gradient in gradients:
            parameter.grad = gradient
        for buffer, values in buffers:
            if buffer.shape == values.shape and not torch.equal(buffer, values):
                buffer.data.copy_(values)
