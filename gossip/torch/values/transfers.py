"""Copies between the CPU and devices without making the CPU wait, where the device allows that.

On CUDA, uploads and downloads each have a stream of their own, so they overlap with the loop's next steps. Other
devices have a single queue, and a fence waits for it.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from gossip.codec.interface import Vector
from gossip.swarm.mixing.device_model import Fence
from gossip.torch.values.blocks import upload, wait_for


class Transfers:
    """Queues transfers, and tells when they are complete."""

    def __init__(self) -> None:
        self._streams: dict[tuple[torch.device, str], Any] = {}
        self._used_streams: dict[Any, None] = {}  # since the last fence, like the next two
        self._used_devices: dict[torch.device, None] = {}  # other than CUDA
        self._actions: list[Callable[[], object]] = []

    def upload(self, array: Vector, device: torch.device) -> torch.Tensor:
        """Return `array` on a device, for the loop's stream. The array must not change until the next fence."""
        if device.type != "cuda":
            self._note_device(device)
            return upload(array, device)
        stream, compute_stream = self._stream(device, "up"), torch.cuda.current_stream(device)
        pinned = _pinned_tensor(array)
        with torch.cuda.stream(stream):
            values = upload(array, device) if pinned is None else pinned.to(device, non_blocking=True)
        compute_stream.wait_stream(stream)
        values.record_stream(compute_stream)
        return values

    def download(self, tensor: torch.Tensor, out: Vector) -> None:
        """Start to copy a tensor that nothing will change. Only a `new_buffer` spares the CPU a wait on CUDA."""
        pinned = _pinned_tensor(out) if tensor.device.type == "cuda" else None
        if pinned is None:
            self._note_device(tensor.device)
            torch.from_numpy(out).copy_(tensor, non_blocking=tensor.device.type != "cuda")
            return
        stream = self._stream(tensor.device, "down")
        stream.wait_stream(torch.cuda.current_stream(tensor.device))
        with torch.cuda.stream(stream):
            pinned.copy_(tensor, non_blocking=True)
        tensor.record_stream(stream)

    def then(self, action: Callable[[], object]) -> None:
        """Call `action` when the next fence is passed."""
        self._actions.append(action)

    def fence(self) -> Fence:
        """Return a fence after all transfers so far."""
        events = [stream.record_event(torch.cuda.Event(blocking=True)) for stream in self._used_streams]
        devices, actions = list(self._used_devices), self._actions
        self._used_streams, self._used_devices, self._actions = {}, {}, []

        def is_passed(blocking: bool) -> bool:
            while blocking and events:
                events.pop().synchronize()
            events[:] = [event for event in events if not event.query()]
            if events:
                return False
            while devices:
                wait_for(devices.pop())
            while actions:
                actions.pop(0)()
            return True

        return is_passed

    def _stream(self, device: torch.device, direction: str) -> Any:
        if (device, direction) not in self._streams:
            self._streams[device, direction] = torch.cuda.Stream(device)
        self._used_streams[self._streams[device, direction]] = None
        return self._streams[device, direction]

    def _note_device(self, device: torch.device) -> None:
        if device.type not in ("cpu", "cuda"):
            self._used_devices[device] = None


def new_buffer(size: int, is_pinned: bool) -> Vector:
    """Return an uninitialised float32[size]. CUDA copies to and from pinned memory without help from the CPU."""
    if not is_pinned:
        return np.empty(size, np.float32)
    return torch.empty(size, dtype=torch.float32, device="cpu", pin_memory=True).numpy()


def _pinned_tensor(array: Vector) -> torch.Tensor | None:
    """Return a contiguous part of a pinned `new_buffer` as a tensor, and None for any other array."""
    owner: Any = array
    while isinstance(owner, np.ndarray):
        owner = owner.base
    if not (isinstance(owner, torch.Tensor) and owner.is_pinned() and array.flags.c_contiguous):
        return None
    offset = (array.ctypes.data - owner.data_ptr()) // array.itemsize
    return owner.view(-1)[offset : offset + array.size].view(array.shape)
