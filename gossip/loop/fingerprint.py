"""Checks that two members have compatible models, by comparing their settings and frozen parameters.

A fingerprint summarises these properties. A process that joins the swarm compares its fingerprint with that of an
existing member before it loads the swarm's weights. One comparison is enough, because every existing member has passed
the same check. Entries that only one side has are skipped, since libraries add settings over time.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from gossip.protocol.interface.messages import BODY_BYTES_MAX

FLOAT_STORAGE = "floating-point numbers"  # the `storage` of a tensor that is not quantized
SAME_PREFIX = "same"  # prefix of the settings that come from `join(same=...)`
PROJECTIONS = 4  # the number of random projections of each segment (group of rows) of a tensor
# The allowed distance between two members' values of a segment, relative to its norm. Rounding to bfloat16 causes a
# distance of 0.002, and replacing one of 256 rows causes 0.09.
TOLERANCE = 0.01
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

    def is_near(self, other: FrozenTensor) -> bool:
        """Return whether both tensors have the same values, up to rounding."""
        if len(self.sketch) != len(other.sketch):
            return False
        local, remote = (np.frombuffer(tensor.sketch, "<f4").reshape(-1, 1 + PROJECTIONS) for tensor in (self, other))
        with np.errstate(all="ignore"):
            # Column 0 holds each segment's norm, and the other columns hold its projections.
            distances = np.sqrt(np.square(local - remote)[:, 1:].mean(1))
        return bool((distances <= TOLERANCE * local[:, 0]).all())


class Fingerprint(msgspec.Struct, frozen=True):
    """The properties of a model, other than its shapes, on which all members must agree.

    Attributes:
        settings: JSON values, keyed by the names shown to users.
        frozen: Summaries of the frozen tensors, by name.
    """

    settings: dict[str, Any] = {}
    frozen: dict[str, FrozenTensor] = {}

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
        except (msgspec.DecodeError, ValueError, RecursionError):
            return None

    def difference(self, remote: Fingerprint) -> str:
        """Return a message that explains the mismatch with the swarm's model, or "" if there is none."""
        if settings := list(self._differing_settings(remote)):
            details = _format_list(settings, "; ")
            return f"{details}. The same weights would behave differently in this model: use the swarm's values"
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
            return (
                f"the local model has frozen parameters with other values: {_format_list(names, ', ')}. "
                f"Load the same weights as the others, and {advice}"
            )
        return ""

    def unmatched_keys(self, remote: Fingerprint) -> list[str]:
        """Return the keys of `join(same=...)` that only one of the two members has passed."""
        return sorted(
            name for name in self.settings.keys() ^ remote.settings.keys() if name.startswith(f"{SAME_PREFIX}[")
        )

    def _differing_settings(self, remote: Fingerprint) -> Iterator[str]:
        for name, value in self.settings.items():
            if name in remote.settings and value != remote.settings[name]:
                yield _first_difference(name, value, remote.settings[name])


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
