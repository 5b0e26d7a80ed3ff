"""Summarises frozen tensors, so that loop/model/fingerprint.py can check that all peers have loaded the same weights.

The summary, a sketch, holds the norm and a few random projections of each segment (group of rows) of a tensor. It
covers all values, and is computed on the tensor's own device.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from gossip.loop.model.fingerprint import FLOAT_STORAGE, FrozenTensor

PLAIN_TYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


def is_replaced_by_peft(name: str) -> bool:
    """Return whether a frozen parameter is an original that PEFT has replaced by a trained copy, such as a head."""
    return ".original_module." in name


def stored_tensors(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the plain tensors that store a tensor's data, largest first. Quantized subclasses allow few operations."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor.detach() if tensor.layout == torch.strided else tensor.detach().to_dense()]
    parts = [getattr(tensor, name) for name in sorted(tensor.__tensor_flatten__()[0])]
    inner = [leaf for part in parts if isinstance(part, torch.Tensor) for leaf in stored_tensors(part)]
    return sorted(inner, key=lambda leaf: -leaf.numel())


def frozen_tensors(model: torch.nn.Module) -> dict[str, FrozenTensor]:
    """Return a summary of each frozen parameter that the model uses, by name."""
    parameters = model.named_parameters()
    return {
        name: frozen_tensor(parameter)
        for name, parameter in parameters
        if not (parameter.requires_grad or is_replaced_by_peft(name))
    }


def frozen_tensor(tensor: torch.Tensor) -> FrozenTensor:
    """Describe how a tensor is stored, and sketch its values in a single pass."""
    parts = [torch.view_as_real(part) if part.is_complex() else part for part in stored_tensors(tensor)]

    def as_floats(values: Any) -> torch.Tensor:
        return torch.as_tensor(values, device=parts[0].device).float().nan_to_num()

    with _without_autocast(tensor.device):
        return FrozenTensor.of(storage_name(tensor), [torch.atleast_1d(part) for part in parts], as_floats)


def storage_name(tensor: torch.Tensor) -> str:
    """Return FLOAT_STORAGE for an ordinary tensor, and otherwise the name of its quantization."""
    if tensor.dtype in PLAIN_TYPES and not hasattr(tensor, "__tensor_flatten__"):
        return FLOAT_STORAGE
    if type(tensor) in (torch.Tensor, torch.nn.Parameter):
        return str(tensor.dtype).removeprefix("torch.")
    return f"{type(tensor).__name__} {getattr(tensor, 'quant_type', '')}".strip()


def _without_autocast(device: torch.device) -> AbstractContextManager[None]:
    return torch.autocast(device.type, enabled=False) if torch.amp.is_autocast_available(device.type) else nullcontext()
