"""Checks that two members have compatible models, by comparing their settings and frozen parameters.

A fingerprint summarises these properties. A process that joins the swarm compares its fingerprint with that of an
existing member before it loads the swarm's weights. One comparison is enough, because every existing member has passed
the same check. Entries that only one side has are skipped, since libraries add settings over time.
"""

import hashlib
import json
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from gossip.loop.model.sketches import MAGNITUDE_MAX, MAGNITUDE_MIN
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX

FLOAT_STORAGE = "floating-point numbers"  # the `storage` of a tensor that is not quantized
SAME_PREFIX = "same"  # prefix of the settings that come from `join(same=...)`
PROJECTIONS = 4  # the number of random projections of each segment (group of rows) of a tensor
# The allowed distance between two members' values of a segment, relative to its norm. Rounding to bfloat16 causes a
# distance of 0.002, and replacing one of 256 rows causes 0.09.
TOLERANCE = 0.01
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
LISTED_DIFFERENCES_MAX = 6  # the maximum number of differences that an error message lists
VALUE_CHARS_MAX = 60  # an error message truncates values to this length


class FrozenTensor(msgspec.Struct, frozen=True, array_like=True):
    """A compact summary of a frozen tensor.

    Attributes:
        storage: FLOAT_STORAGE, or the name of the quantization.
        sketch: float32[segments, 1 + PROJECTIONS], each segment's norm followed by its random projections.
    """

    storage: str
    sketch: bytes

    @classmethod
    def of(cls, storage: str, parts: Sequence[Any], as_floats: Callable[[Any], Any]) -> FrozenTensor:
        """Sketch all values of a tensor in a single pass, on the device that holds them.

        Args:
            storage: FLOAT_STORAGE, or the name of the quantization.
            parts: The arrays that store the tensor, of NumPy or PyTorch, each with at least one axis.
            as_floats: Converts a piece of them, or a NumPy array, to finite float32 values on that device.
        """
        segments_max = SEGMENTS_MAX if storage == FLOAT_STORAGE else QUANTIZED_SEGMENTS_MAX
        rows = [_sketch(segment, as_floats) for part in parts for segment in _segments(part, segments_max)]
        return cls(storage, np.array(rows, "<f4").tobytes())

    @classmethod
    def of_each_value(cls, values: Any, margins: Any) -> FrozenTensor:
        """Summarise a short NumPy vector so that each value may differ by its own margin."""
        rows = np.stack([margins / TOLERANCE, *[values] * PROJECTIONS], 1)
        return cls(FLOAT_STORAGE, np.nan_to_num(rows).astype("<f4").tobytes())

    def is_near(self, other: FrozenTensor) -> bool:
        """Return whether both tensors have the same values, up to rounding."""
        if len(self.sketch) != len(other.sketch):
            return False
        local, remote = (np.frombuffer(tensor.sketch, "<f4").reshape(-1, 1 + PROJECTIONS) for tensor in (self, other))
        with np.errstate(all="ignore"):
            # Column 0 holds each segment's norm, and the other columns hold its projections.
            distances = np.sqrt(np.square(local - remote)[:, 1:].mean(1))
        return bool((distances <= TOLERANCE * local[:, 0]).all())


def _segments(array: Any, segments_max: int) -> list[Any]:
    if not math.prod(array.shape):
        return []
    count = 1 if array.ndim == 1 else min(segments_max, math.ceil(len(array) / SEGMENT_ROWS))
    rows = math.ceil(len(array) / count)
    return [array[start : start + rows] for start in range(0, len(array), rows)]


def _sketch(segment: Any, as_floats: Callable[[Any], Any]) -> list[float]:
    """Return a segment's norm and projections.

    Peers' projections may differ by a fixed fraction of this norm. float16 rounds tiny values with a large relative
    error, which would exceed that tolerance. So the norm is clamped from below, which widens the tolerance for them.
    """
    flat = segment.reshape(-1)
    signs = as_floats(_signs(PROJECTION_WIDTH + math.ceil(len(flat) / PROJECTION_WIDTH)))
    squares: Any = 0.0
    projections: Any = 0.0
    for start in range(0, len(flat), CONVERTED_VALUES_MAX):
        values = as_floats(flat[start : start + CONVERTED_VALUES_MAX]).clip(-MAGNITUDE_MAX, MAGNITUDE_MAX)
        squares += (values * values).sum()
        row_signs = signs[PROJECTION_WIDTH + start // PROJECTION_WIDTH :]
        rows, rest = divmod(len(values), PROJECTION_WIDTH)
        matrix = values[: len(values) - rest].reshape(rows, PROJECTION_WIDTH)
        projections += (matrix @ signs[:PROJECTION_WIDTH] * row_signs[:rows]).sum(0)
        if rest:
            projections += values[-rest:] @ signs[:rest] * row_signs[rows]
    return [max(math.sqrt(squares), MAGNITUDE_MIN * math.sqrt(len(flat))), *projections.tolist()]


def _signs(count: int) -> Any:
    """Return random signs, float32[count, PROJECTIONS]. They come from a hash, so all libraries' versions agree."""
    bits = np.frombuffer(hashlib.shake_128(b"signs").digest(count * PROJECTIONS), np.uint8) & 1
    return bits.astype(np.float32).reshape(count, PROJECTIONS) * 2 - 1


class Fingerprint(msgspec.Struct, frozen=True, omit_defaults=True):
    """The properties of a model, other than its shapes, on which all members must agree.

    Attributes:
        settings: JSON values, keyed by the names shown to users.
        frozen: Summaries of the frozen tensors, by name.
        advice: What to do if one of those differs, by its name, where the usual advice would not fit. It is not sent.
    """

    settings: dict[str, Any] = {}
    frozen: dict[str, FrozenTensor] = {}
    advice: dict[str, str] = {}

    def encode(self, still_frozen: Collection[str]) -> bytes:
        """Serialise the settings, and as many of the tensors in `still_frozen` as fit into one message."""
        names = [name for name in still_frozen if name in self.frozen]
        while True:
            body = msgspec.msgpack.encode(Fingerprint(self.settings, {name: self.frozen[name] for name in names}))
            if len(body) <= BODY_BYTES_MAX:
                return body
            if not names:
                return b""
            names = names[1::2]  # too large: retry with every second tensor

    @classmethod
    def decode(cls, body: bytes) -> Fingerprint | None:
        """Parse a peer's fingerprint. Return None if it is malformed."""
        try:
            return msgspec.msgpack.decode(body, type=cls)
        except msgspec.DecodeError, ValueError, RecursionError:
            return None

    def difference(self, remote: Fingerprint) -> str:
        """Return a message that explains the mismatch with the swarm's model, or "" if there is none."""
        if settings := dict(self._differing_settings(remote)):
            details = _format_list(list(settings.values()), "; ")
            usual = "The same weights would behave differently in this model: use the swarm's values"
            return f"{details}. {self._advice(settings, usual)}"
        pairs = {name: (tensor, remote.frozen[name]) for name, tensor in self.frozen.items() if name in remote.frozen}
        for name, (tensor, peer_tensor) in pairs.items():
            if tensor.storage != peer_tensor.storage:
                return (
                    f"this model stores the frozen {name} as {_format_value(tensor.storage)}, "
                    f"but the swarm's model stores it as {_format_value(peer_tensor.storage)}. "
                    "Load the model with the same quantization as the others"
                )
        if names := [name for name, (tensor, peer_tensor) in pairs.items() if not tensor.is_near(peer_tensor)]:
            is_quantized = self.frozen[names[0]].storage != FLOAT_STORAGE
            advice = "quantize them from the same dtype" if is_quantized else "initialise new layers with the same seed"
            advice = self._advice(names, f"Load the same weights as the others, and {advice}")
            return f"the local model has frozen parameters with other values: {_format_list(names, ', ')}. {advice}"
        return ""

    def unmatched_keys(self, remote: Fingerprint) -> list[str]:
        """Return the keys of `join(same=...)` that only one of the two members has passed."""
        return sorted(
            name for name in self.settings.keys() ^ remote.settings.keys() if name.startswith(f"{SAME_PREFIX}[")
        )

    def _advice(self, names: Collection[str], usual: str) -> str:
        return ". ".join(dict.fromkeys(self.advice.get(name, usual) for name in names))

    def _differing_settings(self, remote: Fingerprint) -> Iterator[tuple[str, str]]:
        for name, value in self.settings.items():
            if name in remote.settings and value != remote.settings[name]:
                yield name, _first_difference(name, value, remote.settings[name])


def _first_difference(name: str, local: Any, remote: Any) -> str:
    """Describe the first place at which two unequal JSON values differ."""
    if isinstance(local, list) and isinstance(remote, list):
        local, remote = dict(enumerate(local)), dict(enumerate(remote))
    if not (isinstance(local, dict) and isinstance(remote, dict)):
        return f"{name} is {_format_value(local)} here, and {_format_value(remote)} in the swarm"
    key = next(key for key in local | remote if local.get(key, ...) != remote.get(key, ...))
    return _first_difference(f"{name}[{_format_value(key)}]", local.get(key, ...), remote.get(key, ...))


def _format_value(value: Any) -> str:
    """Format a value for a message. It may come from a peer, so it is truncated and made printable."""
    text = "missing" if value is ... else json.dumps(value, ensure_ascii=False, default=repr, skipkeys=True)
    text = "".join(filter(str.isprintable, text))
    return text if len(text) <= VALUE_CHARS_MAX else f"{text[:VALUE_CHARS_MAX]}..."


def _format_list(items: Sequence[str], separator: str) -> str:
    more = f" and {len(items) - LISTED_DIFFERENCES_MAX} more" if len(items) > LISTED_DIFFERENCES_MAX else ""
    return separator.join(items[:LISTED_DIFFERENCES_MAX]) + more
