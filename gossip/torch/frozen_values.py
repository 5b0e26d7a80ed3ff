"""Summarises frozen tensors, so that loop/fingerprint.py can check that all peers have loaded the same weights.

The summary, a sketch, holds the norm and a few random projections of each segment (group of rows) of a tensor. It
covers all values, and is computed on the tensor's own device.
"""

from __future__ import annotations

import hashlib
import math
from contextlib import AbstractContextManager, nullcontext

import numpy as np
import torch

from gossip.loop.fingerprint import FLOAT_STORAGE, PROJECTIONS, FrozenTensor
from gossip.loop.sketches import MAGNITUDE_MAX, MAGNITUDE_MIN

# Tensors are sketched in segments, so that one changed row of an embedding stands out from rounding errors.
SEGMENT_ROWS = 256
SEGMENTS_MAX = 128
# The segment limit for quantized tensors. Their packed values may be stored with shape [n, 1], so that even a small
# tensor has enough rows to reach the limit. A lower limit keeps their summaries small.
QUANTIZED_SEGMENTS_MAX = 8
# For a projection, values are reshaped into rows of this width. Each value is multiplied by a random sign for its
# column and a random sign for its row.
PROJECTION_WIDTH = 1024
CONVERTED_VALUES_MAX = 1 << 22  # values that are converted to float32 at a time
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
    storage = storage_name(tensor)
    segments_max = SEGMENTS_MAX if storage == FLOAT_STORAGE else QUANTIZED_SEGMENTS_MAX
    with _without_autocast(tensor.device):
        rows = [_sketch(segment) for part in stored_tensors(tensor) for segment in _segments(part, segments_max)]
    return FrozenTensor(storage, b"".join(row.cpu().numpy().astype("<f4").tobytes() for row in rows))


def storage_name(tensor: torch.Tensor) -> str:
    """Return FLOAT_STORAGE for an ordinary tensor, and otherwise the name of its quantization."""
    if tensor.dtype in PLAIN_TYPES and not hasattr(tensor, "__tensor_flatten__"):
        return FLOAT_STORAGE
    if type(tensor) in (torch.Tensor, torch.nn.Parameter):
        return str(tensor.dtype).removeprefix("torch.")
    return f"{type(tensor).__name__} {getattr(tensor, 'quant_type', '')}".strip()


def _without_autocast(device: torch.device) -> AbstractContextManager[None]:
    try:
        return torch.autocast(device.type, enabled=False)
    except RuntimeError:  # this device has no autocast; PyTorch 2.3 cannot be asked in advance
        return nullcontext()


def _segments(tensor: torch.Tensor, segments_max: int) -> tuple[torch.Tensor, ...]:
    if not tensor.numel():
        return ()
    values = torch.atleast_1d(torch.view_as_real(tensor) if tensor.is_complex() else tensor)
    return values.chunk(1 if values.dim() == 1 else min(segments_max, math.ceil(len(values) / SEGMENT_ROWS)))


def _sketch(segment: torch.Tensor) -> torch.Tensor:
    """Return a segment's norm and projections, float32[1 + PROJECTIONS].

    Peers' projections may differ by a fixed fraction of this norm. float16 rounds tiny values with a large relative
    error, which would exceed that tolerance. So the norm is clamped from below, which widens the tolerance for them.
    """
    signs = _signs(PROJECTION_WIDTH + math.ceil(segment.numel() / PROJECTION_WIDTH)).to(segment.device)
    sums = []
    norms = []
    for batch in segment.reshape(-1).split(CONVERTED_VALUES_MAX):
        values = batch.float().nan_to_num().clamp_(-MAGNITUDE_MAX, MAGNITUDE_MAX)
        if padding := -len(values) % PROJECTION_WIDTH:
            values = torch.nn.functional.pad(values, (0, padding))
        sums.append(values.view(-1, PROJECTION_WIDTH) @ signs[:PROJECTION_WIDTH])
        norms.append(values.norm())
    norm = torch.stack(norms).norm().clamp(min=MAGNITUDE_MIN * math.sqrt(segment.numel()))
    return torch.cat([norm[None], (torch.cat(sums) * signs[PROJECTION_WIDTH:]).sum(0)])


def _signs(count: int) -> torch.Tensor:
    """Return random signs, float32[count, PROJECTIONS]. They come from a hash, so all PyTorch versions agree."""
    bits = np.frombuffer(hashlib.shake_128(b"signs").digest(count * PROJECTIONS), np.uint8) & 1
    return torch.from_numpy(bits.astype(np.float32).reshape(count, PROJECTIONS) * 2 - 1)
