"""A GPU for machines without one. Its tensors compute on the CPU, and it checks every operation as a device would.

They claim to be on CUDA or MPS. To PyTorch's C++ they are on the "lazy" device, which every build knows. Checked are:
operands on different devices, the order of CUDA's streams, and the sources of uploads that are still under way. A
download that does not block delivers NaN until something has waited for it.
"""

from __future__ import annotations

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
WAITING = {aten._local_scalar_dense, aten.nonzero, aten.equal, aten.masked_select}  # the CPU needs their results


class OnGpu(torch.Tensor):
    """Works only within `stand_in`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, values: torch.Tensor, device: torch.device) -> OnGpu:
        layout = values.shape, values.stride(), values.storage_offset()
        made = torch.Tensor._make_wrapper_subclass(cls, *layout, dtype=values.dtype, device=f"lazy:{device.index}")
        made.on_cpu, made.place = values, device
        return made

    @classmethod
    def __torch_dispatch__(cls, operation: Any, *_: Any, **__: Any) -> Any:
        raise AssertionError(f"{operation} on another thread, or after the stand-in has ended")

    @property
    def device(self) -> torch.device:
        return self.place

    def record_stream(self, stream: Stream) -> None:
        self.on_cpu.untyped_storage().streams.add(stream)


class Stream:
    """`known` is a vector clock: how many operations of each stream come before this one's next."""

    def __init__(self, gpu: Gpu) -> None:
        self.gpu, self.known = gpu, Counter[Stream]()

    def wait_stream(self, other: Stream) -> None:
        self.known |= other.known

    def record_event(self) -> Event:
        return Event(self.gpu).record(self)


class Event:
    """Is complete when it is asked for the second time."""

    def __init__(self, gpu: Gpu) -> None:
        self.gpu, self.is_asked = gpu, False

    def record(self, stream: Stream) -> Event:
        self.known = stream.known.copy()
        return self

    def query(self) -> bool:
        is_complete, self.is_asked = self.is_asked, True
        if is_complete:
            self.gpu.complete(self.known)
        return is_complete

    def synchronize(self) -> None:
        self.gpu.counts["waits"] += not self.is_asked
        self.gpu.complete(self.known)


class Gpu(TorchDispatchMode):
    """counts: "uploads", "downloads", and "waits" of the CPU, be they for one of these or not."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.kind, self.stream, self.counts = kind, Stream(self), Counter[str]()
        self.operations: set[Any] = set()
        self.largest_bytes = 0  # of a new tensor
        self.freed_too_early = 0
        self._under_way: list[tuple[Stream, int, Any]] = []  # with the function that ends each copy

    def take_counts(self) -> tuple[int, int, int]:
        """Uploads, downloads and waits since the last call."""
        counts, self.counts = self.counts, Counter()
        return counts["uploads"], counts["downloads"], counts["waits"]

    def synchronize(self) -> None:
        self.counts["waits"] += 1
        self.complete(self.stream.known)

    def complete(self, known: Counter[Stream]) -> None:
        copies, self._under_way = self._under_way, []
        for stream, number, end in copies:
            if number <= known[stream]:
                end()
            else:
                self._under_way.append((stream, number, end))

    @contextlib.contextmanager
    def using(self, stream: Stream) -> Iterator[None]:
        before, self.stream = self.stream, stream
        yield
        self.stream = before

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        own, target = [each for each in tensors if isinstance(each, OnGpu)], kwargs.get("device")
        if not own and (target is None or target.type != "lazy"):
            return operation(*args, **kwargs)
        self.operations.add(operation)
        self.stream.known[self.stream] += 1
        device = own[0].place if target is None else torch.device(self.kind, target.index or 0)
        if target is not None:
            kwargs["device"] = "cpu"
        if operation is aten._to_copy.default and target is not None and (target.type == "cpu" or not own):
            copy = torch.empty_like(_on_cpu(args[0]), dtype=kwargs.get("dtype"), device="cpu")
            return self._transfer(copy if own else self._new(copy, device), args[0], kwargs.get("non_blocking", False))
        if operation is aten.copy_.default and len(own) == 1:
            return self._transfer(*args)
        assert all(each.device == device or not (each.dim() or each is args[0]) for each in tensors), operation
        if operation.overloadpacket in WAITING:
            self.synchronize()
        for each in () if operation.is_view else own:
            self._use(each)
        result = operation(*tree_map(_on_cpu, args), **tree_map(_on_cpu, kwargs))
        if operation._schema.is_mutable:
            changed = kwargs.get("out", args[0])
            self._on_written(changed)
            return changed
        wrap = OnGpu if operation.is_view else self._new
        return tree_map(lambda each: wrap(each, device) if isinstance(each, torch.Tensor) else each, result)

    def _new(self, values: torch.Tensor, device: torch.device) -> OnGpu:
        assert self.kind != "mps" or values.dtype != torch.float64, "MPS has no float64"
        self.largest_bytes = max(self.largest_bytes, values.nbytes)
        values.untyped_storage().streams = {self.stream}
        self._on_written(made := OnGpu(values, device))
        return made

    def _on_written(self, tensor: OnGpu) -> None:
        tensor.on_cpu.untyped_storage().written = self.stream, self.stream.known[self.stream]

    def _use(self, tensor: OnGpu) -> None:
        writer, number = (memory := tensor.on_cpu.untyped_storage()).written
        assert self.stream.known[writer] >= number, "this stream has not waited for the one that wrote the tensor"
        if self.stream not in memory.streams:
            weakref.finalize(memory, self._on_freed, memory.streams, self.stream)

    def _on_freed(self, recorded: set[Stream], user: Stream) -> None:
        self.freed_too_early += user not in recorded

    def _transfer(self, target: Any, source: Any, non_blocking: bool = False) -> Any:
        is_upload = isinstance(target, OnGpu)
        self.counts["uploads" if is_upload else "downloads"] += 1
        self._use(target if is_upload else source)
        values = _on_cpu(source).clone()
        if is_upload:
            target.on_cpu.copy_(values)
            self._on_written(target)
            is_pinned = hasattr(source.untyped_storage(), "is_page_locked")
            non_blocking &= is_pinned or self.kind != "cuda"
            end = functools.partial(_check_source, (lambda: source) if is_pinned else weakref.ref(source), values)
        else:
            target.fill_(torch.nan if target.is_floating_point() else 0)
            end = functools.partial(target.copy_, values)
        self._under_way.append((self.stream, self.stream.known[self.stream], end))
        if not non_blocking:
            self.synchronize()
        return target


class _Renamed(TorchFunctionMode):
    """Calls that name the device go to the one that this build of PyTorch accepts."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self._kind = kind

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        def renamed(value: Any) -> Any:
            is_named = isinstance(value, torch.device) and value.type == self._kind
            return torch.device("lazy", value.index) if is_named else value

        kwargs = {name: renamed(value) for name, value in (kwargs or {}).items()}
        if not kwargs.pop("pin_memory", False):
            return function(*map(renamed, args), **kwargs)
        pinned = function(*args, **kwargs)
        pinned.untyped_storage().is_page_locked = True
        return pinned


@contextlib.contextmanager
def stand_in(kind: str) -> Iterator[Gpu]:
    """On this thread, `torch.device(kind, number)` exists. kind: "cuda" or "mps"."""
    gpu = Gpu(kind)
    cuda = {"Stream": lambda _: Stream(gpu), "Event": lambda **_: Event(gpu), "current_stream": lambda _: gpu.stream}
    with (
        mock.patch.multiple(torch.cuda, stream=gpu.using, **cuda),
        mock.patch.object(torch.mps, "synchronize", gpu.synchronize),
        _Renamed(kind),
        gpu,
    ):
        yield gpu
    assert not gpu.freed_too_early, "memory was used on another stream without `record_stream`"


def exists_on_mps(operation: Any) -> bool:
    """Whether PyTorch's table of operations gives it a kernel for MPS, or composes it of other operations."""
    entry = _native_functions()[operation.name().removeprefix("aten::")]
    if delegate := re.search(r"structured_delegate: (\S+)", entry):
        entry = _native_functions()[delegate[1]]
    is_generated = "ufunc_inner_loop" in entry  # for the CPU and CUDA only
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
