"""Reads and writes the buffers of a PyTorch model that are not averaged, and should be equal on all members.

They are copied as bytes, since averaging or rounding would spoil permutations, masks, codebooks and variances.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

import numpy as np
import torch
from msgspec.structs import replace
from torch import nn

from gossip.loop.checks.local_state import LocalState
from gossip.loop.model.mirror import Vector
from gossip.loop.sync.attachments import BYTES_MAX, Entry, Values, digest_of
from gossip.torch.values.frozen_values import PLAIN_TYPES, frozen_tensor
from gossip.torch.values.moving_average import PREFIX, MovingAverage
from gossip.torch.values.parameters import RUNNING_STATISTIC_NAMES, sketch_sample

# A larger buffer is read again only if a sample of it has changed. It is not copied to mend rounding errors, nor if it
# changes and is not saved with the model, like a cache.
SMALL_BYTES_MAX = 1 << 16
DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if type(dtype) is torch.dtype}
LOSSES_AND_METRICS = ("torch.nn.modules.loss", "torchmetrics", "gossip.torch.adjusted_loss")
BATCH_COUNTER = "num_batches_tracked"
WARNING = (
    "another member has other values in the model's buffers: {names}. These are too large for gossip to copy, so the "
    "averaged parameters may not work with this member's values. Give all members the same values, with one seed or "
    "one file"
)
type Lookup = Callable[[], torch.Tensor | None]


class Buffers:
    """The buffers of a model and of its moving average, as of the last `read`.

    Left out are those that are averaged, those of losses and metrics, caches, and any whose shape changes.

    Attributes:
        values: The bytes of each buffer.
        too_large: Compares the buffers for which a snapshot has no room.
    """

    def __init__(self, model: nn.Module, average: MovingAverage, shared_buffers: Sequence[str] = ()) -> None:
        self.values: Values = {}
        self._lookups: dict[str, Lookup] = {}
        self._unsaved: set[str] = set()  # not in the `state_dict`
        self._samples: dict[str, bytes] = {}
        self._first_counts: dict[str, tuple[Lookup, int]] = {}
        holders = {"": model} | ({PREFIX: average.holder} if isinstance(average.holder, nn.Module) else {})
        found = {}
        for prefix, holder in holders.items():
            for name, lookup, is_saved in _named_buffers(holder, prefix):
                if name.endswith(BATCH_COUNTER) and (count := lookup()) is not None and count.numel() == 1:
                    self._first_counts[name] = lookup, int(count)
                elif not (name.endswith(RUNNING_STATISTIC_NAMES) or name in shared_buffers or name in average.names):
                    found[name] = lookup
                    self._unsaved |= set() if is_saved else {name}
        omitted = self.add(found)

        def read_samples() -> dict[str, Vector]:
            return {name: sketch_sample(tensor) for name in omitted if (tensor := found[name]()) is not None}

        self.too_large = LocalState(omitted, read_samples, WARNING)

    def add(self, lookups: dict[str, Lookup], *, has_changed: bool = False) -> list[str]:
        """Include these tensors, the smallest first. Return the names of those for which there is no room."""
        tensors = {
            name: tensor for name, lookup in lookups.items() if _is_plain(tensor := lookup()) and tensor is not None
        }
        known = {entry.digest: (entry, data) for entry, data in self.values.values()}
        changing = sum(entry.size for entry, _ in self.values.values() if entry.has_changed)
        room = BYTES_MAX - changing - sum(entry.size for entry, _ in known.values() if not entry.has_changed)
        omitted = []
        for name, tensor in sorted(tensors.items(), key=lambda item: item[1].numel()):
            if tensor.nbytes > room:
                omitted.append(name)
                continue
            entry, data = _read(tensor, has_changed)
            if entry.digest in known and not has_changed:
                entry, data = replace(entry, sketch=known[entry.digest][0].sketch), known[entry.digest][1]
            else:
                room -= entry.size
                entry = entry if has_changed else _sketched(entry, tensor)
            self._lookups[name] = lookups[name]
            self._samples[name] = _sample(tensor)
            self.values[name] = known[entry.digest] = entry, data
        return omitted

    @property
    def have_changed(self) -> bool:
        return any(entry.has_changed for entry, _ in self.values.values())

    def read(self, *, is_thorough: bool = False) -> bool:
        """Update `values`, and return whether any has changed. Only with `is_thorough` is no change overlooked."""
        before = dict(self.values)
        for name, (old, _) in before.items():
            if (tensor := self._tensor(name, old)) is None:
                del self.values[name]
                continue
            is_large = old.size > SMALL_BYTES_MAX
            sample = _sample(tensor) if is_large else b""
            if is_large and sample == self._samples[name] and not (is_thorough or old.has_changed):
                continue
            self._samples[name] = sample
            entry, data = _read(tensor, True)
            if entry.dtype != old.dtype and not old.has_changed:  # the model was cast
                self.values[name] = replace(entry, has_changed=False, sketch=old.sketch), data
            elif entry.digest != old.digest and is_large and name in self._unsaved:
                del self.values[name]
            elif entry.digest != old.digest:
                self.values[name] = entry, data
        return self.values != before

    def mark_changed(self, names: Iterable[str]) -> None:
        """Record that training changes these buffers, as a peer has seen."""
        for name in self.values.keys() & set(names):
            entry, data = self.values[name]
            self.values[name] = replace(entry, has_changed=True, sketch=None), data

    def fits(self, name: str, entry: Entry) -> bool:
        """Return whether a peer's entry describes values that this buffer can take."""
        if name not in self.values or (dtype := DTYPES.get(entry.dtype)) is None:
            return False
        own = self.values[name][0]
        are_alike = entry.dtype == own.dtype or (dtype in PLAIN_TYPES and DTYPES[own.dtype] in PLAIN_TYPES)
        return are_alike and entry.shape == own.shape and entry.size == np.prod(own.shape) * dtype.itemsize

    def lacks(self, name: str, entry: Entry) -> bool:
        """Return whether a peer's entry fits, and differs by more than the rounding of a computed table."""
        if not self.fits(name, entry) or (own := self.values[name][0]).digest == entry.digest:
            return False
        may_be_rounded = own.dtype != entry.dtype or own.size > SMALL_BYTES_MAX
        return not (may_be_rounded and own.sketch and entry.sketch and own.sketch.is_near(entry.sketch))

    def is_saved(self, name: str) -> bool:
        """Return whether a program's own checkpoint has this buffer."""
        return name not in self._unsaved

    def write(self, values: Values) -> None:
        """Load values that fit, except those that would bring the first NaN or infinity into a buffer."""
        for name, (entry, data) in values.items():
            if not self.fits(name, entry) or (tensor := self._tensor(name, entry)) is None:
                continue
            raw = torch.from_numpy(np.frombuffer(data, np.uint8).copy())
            new = (raw != 0 if tensor.dtype == torch.bool else raw.view(DTYPES[entry.dtype])).reshape(tensor.shape)
            if tensor.dtype in PLAIN_TYPES and tensor.isfinite().all() and not new.isfinite().all():
                continue
            with torch.inference_mode(tensor.is_inference()):
                if 0 in tensor.stride():  # expanded, so that its elements share memory
                    tensor.data = new.to(tensor)
                else:
                    tensor.data.copy_(new)
            own, data = _read(tensor, entry.has_changed)
            self.values[name] = (own if own.has_changed else _sketched(own, tensor)), data
            self._samples[name] = _sample(tensor)

    def set_batch_counters(self, count: int) -> None:
        """Give this count to the BatchNorm layers that have been trained."""
        for lookup, first in self._first_counts.values():
            if (counter := lookup()) is not None and int(counter) != first:
                counter.data.fill_(count)

    def _tensor(self, name: str, entry: Entry) -> torch.Tensor | None:
        tensor = self._lookups[name]()
        return tensor if tensor is not None and _is_plain(tensor) and tensor.shape == entry.shape else None


def _named_buffers(holder: nn.Module, prefix: str) -> Iterator[tuple[str, Lookup, bool]]:
    """Yield each buffer's name, a function that finds its current tensor, and whether it is in the `state_dict`."""
    for path, module in holder.named_modules():
        # Class weights and scores may depend on a member's own data.
        if any(cls.__module__.startswith(LOSSES_AND_METRICS) for cls in type(module).__mro__):
            continue
        for key, _ in module.named_buffers(recurse=False, remove_duplicate=False):
            if "cache" not in (name := f"{path}.{key}".removeprefix(".")):
                is_saved = key not in module._non_persistent_buffers_set
                yield prefix + name, lambda module=module, key=key: getattr(module, key, None), is_saved  # type: ignore[misc]


def _is_plain(tensor: torch.Tensor | None) -> bool:
    if tensor is None or type(tensor.data) is not torch.Tensor or tensor.layout != torch.strided:
        return False
    return bool(tensor.numel()) and not (tensor.is_meta or tensor.is_quantized or tensor.is_nested)


def _bytes_of(tensor: torch.Tensor) -> bytes:
    flat = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach()).reshape(-1)
    return flat.view(torch.uint8).numpy().tobytes()


def _read(tensor: torch.Tensor, has_changed: bool) -> tuple[Entry, bytes]:
    data = _bytes_of(tensor)
    return Entry(str(tensor.dtype), tuple(tensor.shape), digest_of(data), len(data), has_changed), data


def _sketched(entry: Entry, tensor: torch.Tensor) -> Entry:
    is_rounded = tensor.dtype in PLAIN_TYPES or tensor.is_complex()
    return replace(entry, sketch=frozen_tensor(tensor.resolve_conj().reshape(-1))) if is_rounded else entry


def _sample(tensor: torch.Tensor) -> bytes:
    return _bytes_of(tensor.detach().reshape(-1)[:: tensor.numel() // 1024 | 1])
