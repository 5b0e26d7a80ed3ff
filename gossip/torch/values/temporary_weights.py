"""Lets a model hold other weights for a while."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn


@contextmanager
def weights_restored(model: nn.Module) -> Iterator[None]:
    """Keep a copy of the model's weights in CPU memory, and load it when the context ends."""
    tensors = [*model.parameters(), *model.buffers()]
    copies = [tensor.detach().to("cpu", copy=True) for tensor in tensors]
    try:
        yield
    finally:
        for tensor, copy in zip(tensors, copies, strict=True):
            tensor.data.copy_(copy)
