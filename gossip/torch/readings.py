"""Reads single numbers from tensors for loop/measurements.py, without waiting for their device."""

from typing import Any

import torch
from torch import Tensor

from gossip.loop.measurements import Reading, start_reading
from gossip.torch.optim.optimizers import is_capturing_cuda_graph
from gossip.torch.values.transfers import Transfers, new_buffer


def is_read_without_waiting(device: torch.device) -> bool:
    """Whether the device has events, which tell that a copy has arrived. The CPU needs none."""
    return device.type == "cpu" or hasattr(getattr(torch, device.type, None), "Event")


class Readings:
    """Starts readings, all on the same streams."""

    def __init__(self) -> None:
        self._transfers = Transfers()

    def start(self, value: Any) -> Reading:
        """Like `start_reading`. Raises RuntimeError if a tensor has several values."""
        if not isinstance(value, Tensor):
            return start_reading(value)
        if is_capturing_cuda_graph():  # the tensor has no value yet
            return lambda wait: None
        value = value.detach()
        if value.device.type == "cpu" or not is_read_without_waiting(value.device):
            return start_reading(value)
        value = value.reshape(1).to(torch.float32, copy=True)  # the loop, or a CUDA graph, may overwrite its tensor
        if value.device.type == "cuda":
            buffer = new_buffer(1, is_pinned=True)
            self._transfers.download(value, buffer)
            has_arrived = self._transfers.fence()
            return lambda wait: float(buffer[0]) if has_arrived(wait) else None
        copy = value.to("cpu", non_blocking=True)
        event = getattr(torch, value.device.type).Event()
        event.record()

        def read(wait: bool) -> float | None:
            if wait:
                event.synchronize()
            return float(copy) if event.query() else None

        return read
