"""A fake GPU, whose tensors compute on the CPU while every operation is checked as on a real device.

The tensors report a CUDA or MPS device. PyTorch's C++ code sees the "lazy" device, which every build supports. The fake
detects operands on different devices, missing synchronisation between CUDA streams, and upload sources that are freed
or changed too early. A non-blocking download holds NaN until it has been waited for.

An upload is a copy from the CPU to the device, and a download is a copy back.
"""

import contextlib
import functools
import re
import weakref
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torchgen
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

aten = torch.ops.aten
# These operations make the CPU wait for the device, because the CPU needs their results.
BLOCKING_OPERATIONS = {
    aten._local_scalar_dense,
    aten.nonzero,
    aten.equal,
    aten.masked_select,
}


class OnGpu(torch.Tensor):
    """A tensor on the fake GPU. It works only within `stand_in`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, values: torch.Tensor, device: torch.device) -> OnGpu:
        layout = values.shape, values.stride(), values.storage_offset()
        tensor = torch.Tensor._make_wrapper_subclass(cls, *layout, dtype=values.dtype, device=f"lazy:{device.index}")
        tensor.on_cpu = values
        tensor.fake_device = device
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operation: Any, *_: Any, **__: Any) -> Any:
        raise AssertionError(f"{operation} on another thread, or after the stand-in has ended")

    @property
    def device(self) -> torch.device:
        return self.fake_device

    def record_stream(self, stream: Stream) -> None:
        self.on_cpu.untyped_storage().streams.add(stream)


class Stream:
    """A fake CUDA stream.

    `clock` is a vector clock: `clock[other]` is the number of operations of the stream `other` that are guaranteed to
    finish before this stream's next operation.
    """

    def __init__(self, gpu: Gpu) -> None:
        self.gpu = gpu
        self.clock = Counter[Stream]()

    def wait_stream(self, other: Stream) -> None:
        self.clock |= other.clock

    def record_event(self, event: Event | None = None) -> Event:
        return (event or Event(self.gpu)).record(self)


class Event:
    """A fake CUDA event, which completes when it is queried for the second time."""

    def __init__(self, gpu: Gpu) -> None:
        self.gpu = gpu
        self.was_queried = False

    def record(self, stream: Stream | None = None) -> Event:
        self.clock = (stream or self.gpu.stream).clock.copy()
        return self

    def query(self) -> bool:
        is_complete = self.was_queried
        self.was_queried = True
        if is_complete:
            self.gpu.complete(self.clock)
        return is_complete

    def synchronize(self) -> None:
        if not self.was_queried:
            self.gpu.counts["waits"] += 1
        self.gpu.complete(self.clock)


class Gpu(TorchDispatchMode):
    """Runs and checks the fake GPU's operations. `counts` has the "uploads", "downloads" and all CPU "waits"."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.kind = kind
        self.stream = Stream(self)
        self.counts = Counter[str]()
        self.operations: set[Any] = set()
        self.largest_bytes = 0  # size of the largest tensor allocated
        self.freed_too_early = 0  # tensors freed after use on another stream, without `record_stream`
        # (stream, operation number, function that completes the copy).
        self._pending_copies: list[tuple[Stream, int, Any]] = []

    def take_counts(self) -> tuple[int, int, int]:
        """Return the numbers of uploads, downloads and waits since the last call."""
        counts = self.counts
        self.counts = Counter()
        return counts["uploads"], counts["downloads"], counts["waits"]

    def synchronize(self) -> None:
        self.counts["waits"] += 1
        self.complete(self.stream.clock)

    def complete(self, clock: Counter[Stream]) -> None:
        copies = self._pending_copies
        self._pending_copies = []
        for stream, operation_number, finish_copy in copies:
            if operation_number <= clock[stream]:
                finish_copy()
            else:
                self._pending_copies.append((stream, operation_number, finish_copy))

    @contextlib.contextmanager
    def using(self, stream: Stream) -> Iterator[None]:
        before = self.stream
        self.stream = stream
        yield
        self.stream = before

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        tensors = [operand for operand in tree_leaves((args, kwargs)) if isinstance(operand, torch.Tensor)]
        gpu_tensors = [operand for operand in tensors if isinstance(operand, OnGpu)]
        target = kwargs.get("device")
        if not gpu_tensors and (target is None or target.type != "lazy"):
            return operation(*args, **kwargs)
        self.operations.add(operation)
        self.stream.clock[self.stream] += 1
        device = gpu_tensors[0].fake_device if target is None else torch.device(self.kind, target.index or 0)
        if target is not None:
            kwargs["device"] = "cpu"
        if operation is aten._to_copy.default and target is not None and (target.type == "cpu" or not gpu_tensors):
            copy = torch.empty_like(_on_cpu(args[0]), dtype=kwargs.get("dtype"), device="cpu")
            return self._transfer(
                copy if gpu_tensors else self._new_tensor(copy, device), args[0], kwargs.get("non_blocking", False)
            )
        if operation is aten.copy_.default and len(gpu_tensors) == 1:
            return self._transfer(*args)
        assert all(operand.device == device or not (operand.dim() or operand is args[0]) for operand in tensors), (
            operation
        )
        if self.kind == "mps" and (out := kwargs.get("out")) is not None:
            assert out.is_contiguous() and not out.storage_offset(), "before macOS 15, `out=` may not reach a view"
        if operation.overloadpacket in BLOCKING_OPERATIONS:
            self.synchronize()
        if not operation.is_view:
            for operand in gpu_tensors:
                self._check_read(operand)
        result = operation(*tree_map(_on_cpu, args), **tree_map(_on_cpu, kwargs))
        if operation._schema.is_mutable:
            changed = kwargs.get("out", args[0])
            self._on_written(changed)
            return changed
        wrap = OnGpu if operation.is_view else self._new_tensor
        return tree_map(lambda operand: wrap(operand, device) if isinstance(operand, torch.Tensor) else operand, result)

    def _new_tensor(self, values: torch.Tensor, device: torch.device) -> OnGpu:
        assert self.kind != "mps" or values.dtype != torch.float64, "MPS has no float64"
        self.largest_bytes = max(self.largest_bytes, values.nbytes)
        values.untyped_storage().streams = {self.stream}
        tensor = OnGpu(values, device)
        self._on_written(tensor)
        return tensor

    def _on_written(self, tensor: OnGpu) -> None:
        tensor.on_cpu.untyped_storage().written = self.stream, self.stream.clock[self.stream]

    def _check_read(self, tensor: OnGpu) -> None:
        memory = tensor.on_cpu.untyped_storage()
        writer, operation_number = memory.written
        assert self.stream.clock[writer] >= operation_number, (
            "this stream has not waited for the one that wrote the tensor"
        )
        if self.stream not in memory.streams:
            weakref.finalize(memory, self._on_freed, memory.streams, self.stream)

    def _on_freed(self, recorded: set[Stream], using_stream: Stream) -> None:
        if using_stream not in recorded:
            self.freed_too_early += 1

    def _transfer(self, target: Any, source: Any, non_blocking: bool = False) -> Any:
        is_upload = isinstance(target, OnGpu)
        self.counts["uploads" if is_upload else "downloads"] += 1
        self._check_read(target if is_upload else source)
        values = _on_cpu(source).clone()
        if is_upload:
            target.on_cpu.copy_(values)
            self._on_written(target)
            is_pinned = hasattr(source.untyped_storage(), "is_page_locked")
            non_blocking &= is_pinned or self.kind != "cuda"
            finish_copy = functools.partial(
                _check_source, (lambda: source) if is_pinned else weakref.ref(source), values
            )
        else:
            target.fill_(torch.nan if target.is_floating_point() else 0)
            finish_copy = functools.partial(target.copy_, values)
        self._pending_copies.append((self.stream, self.stream.clock[self.stream], finish_copy))
        if not non_blocking:
            self.synchronize()
        return target


class _DeviceRedirect(TorchFunctionMode):
    """Redirects calls for the faked device to the "lazy" device, and fakes pinned memory."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self._kind = kind

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        def redirect(value: Any) -> Any:
            is_fake_device = isinstance(value, torch.device) and value.type == self._kind
            return torch.device("lazy", value.index) if is_fake_device else value

        if function is torch.Tensor.is_pinned:
            return hasattr(args[0].untyped_storage(), "is_page_locked")
        kwargs = {name: redirect(value) for name, value in (kwargs or {}).items()}
        if not kwargs.pop("pin_memory", False):
            return function(*map(redirect, args), **kwargs)
        pinned = function(*args, **kwargs)
        pinned.untyped_storage().is_page_locked = True
        return pinned


@contextlib.contextmanager
def stand_in(kind: str) -> Iterator[Gpu]:
    """Provide a fake "cuda" or "mps" device on this thread."""
    gpu = Gpu(kind)
    cuda = {"Stream": lambda _: Stream(gpu), "Event": lambda **_: Event(gpu), "current_stream": lambda _: gpu.stream}
    with (
        mock.patch.multiple(torch.cuda, stream=gpu.using, **cuda),
        mock.patch.multiple(torch.mps, synchronize=gpu.synchronize, Event=cuda["Event"]),
        _DeviceRedirect(kind),
        gpu,
    ):
        yield gpu
    assert not gpu.freed_too_early, "memory was used on another stream without `record_stream`"


def exists_on_mps(operation: Any) -> bool:
    """Return whether native_functions.yaml lists an MPS kernel or a composite implementation for an operation."""
    entry = _native_functions()[operation.name().removeprefix("aten::")]
    if delegate := re.search(r"structured_delegate: (\S+)", entry):
        entry = _native_functions()[delegate[1]]
    is_generated = "ufunc_inner_loop" in entry  # such kernels are generated only for the CPU and CUDA
    return bool(re.search(r"\bMPS\b|Composite\w+Autograd\w*:", entry)) or not ("dispatch:" in entry or is_generated)


@functools.cache
def _native_functions() -> dict[str, str]:
    table = Path(torchgen.__file__).parent / "packaged/ATen/native/native_functions.yaml"
    entries = re.sub(r"#.*", "", table.read_text(encoding="utf-8")).split("\n- func: ")[1:]
    return {entry.partition("(")[0]: entry for entry in entries}


def _on_cpu(value: Any) -> Any:
    return value.on_cpu if isinstance(value, OnGpu) else value


def _check_source(source: Any, values: torch.Tensor) -> None:
    assert source() is not None, "the source of an upload was freed before the device had read it"
    assert source().nan_to_num().equal(values.nan_to_num()), "the source of an upload has changed meanwhile"
