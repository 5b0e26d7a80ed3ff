"""What gives a model's weights their meaning, beside their shapes: its settings, and its frozen values.

A newcomer compares its fingerprint with one member's before its model is touched. Each member has passed that test
itself, so one is enough. What only one of the two has is not compared, since libraries add settings over time.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from gossip.protocol.interface.messages import BODY_BYTES_MAX

FLOATS = "floating-point numbers"  # the `storage` of a tensor that is not quantized
USERS = "same"  # the setting that holds `join(same=...)`
PROJECTIONS = 4  # of each segment of a tensor
TOLERANCE = 0.01  # of a segment's norm: rounding to bfloat16 moves it by 0.002, and one other row of 256 by 0.09
NAMED_MAX, SHOWN_CHARS = 6, 60  # differences in a message; of a value


class FrozenTensor(msgspec.Struct, frozen=True, array_like=True):
    """sketch: float32[segments, 1 + PROJECTIONS], each segment's norm, and its sums with random signs."""

    storage: str
    sketch: bytes

    def is_near(self, other: FrozenTensor) -> bool:
        """Whether both have the same values, but for rounding."""
        if len(self.sketch) != len(other.sketch):
            return False
        ours, theirs = (np.frombuffer(each.sketch, "<f4").reshape(-1, 1 + PROJECTIONS) for each in (self, other))
        with np.errstate(all="ignore"):
            distances = np.sqrt(np.square(ours - theirs)[:, 1:].mean(1))
        return bool((distances <= TOLERANCE * ours[:, 0]).all())


class Fingerprint(msgspec.Struct, frozen=True):
    """settings: plain JSON values, by the names that users know them by. frozen: by the tensors' names."""

    settings: dict[str, Any] = {}
    frozen: dict[str, FrozenTensor] = {}

    def encode(self, still_frozen: Collection[str]) -> bytes:
        """Make the body of a payload, with as many of these tensors as it can hold."""
        names = [name for name in still_frozen if name in self.frozen]
        while True:
            body = msgspec.msgpack.encode(Fingerprint(self.settings, {name: self.frozen[name] for name in names}))
            if len(body) <= BODY_BYTES_MAX:
                return body
            if not names:
                return b""
            names = names[1::2]

    @classmethod
    def decode(cls, body: bytes) -> Fingerprint | None:
        """Read another member's. Returns None for any other bytes."""
        try:
            return msgspec.msgpack.decode(body, type=cls)
        except (msgspec.DecodeError, ValueError, RecursionError):
            return None

    def difference(self, theirs: Fingerprint) -> str:
        """Say how the swarm's model differs from ours, and what to do; "" if it does not."""
        if settings := list(self._differing_settings(theirs)):
            return f"{_listed(settings, '; ')}. The same weights would mean something else here: use the swarm's values"
        pairs = {name: (own, theirs.frozen[name]) for name, own in self.frozen.items() if name in theirs.frozen}
        for name, (own, other) in pairs.items():
            if own.storage != other.storage:
                return (
                    f"ours keeps the frozen {name} as {_shown(own.storage)}, the swarm's as {_shown(other.storage)}. "
                    "Load the model with the same quantization as the others"
                )
        if names := [name for name, (own, other) in pairs.items() if not own.is_near(other)]:
            is_quantized = self.frozen[names[0]].storage != FLOATS
            advice = "quantize them from the same dtype" if is_quantized else "draw new ones with the same seed"
            return (
                f"ours has frozen parameters with other values: {_listed(names, ', ')}. Load the same weights as the "
                f"others, and {advice}"
            )
        return ""

    def uncompared(self, theirs: Fingerprint) -> list[str]:
        """The keys of `join(same=...)` that only one of both has passed."""
        return sorted(name for name in self.settings.keys() ^ theirs.settings.keys() if name.startswith(f"{USERS}["))

    def _differing_settings(self, theirs: Fingerprint) -> Iterator[str]:
        for name, value in self.settings.items():
            if name in theirs.settings and value != theirs.settings[name]:
                yield _first_difference(name, value, theirs.settings[name])


def _first_difference(name: str, ours: Any, theirs: Any) -> str:
    """Of two unequal JSON values."""
    if isinstance(ours, list) and isinstance(theirs, list):
        ours, theirs = dict(enumerate(ours)), dict(enumerate(theirs))
    if not (isinstance(ours, dict) and isinstance(theirs, dict)):
        return f"{name} is {_shown(ours)} here, and {_shown(theirs)} in the swarm"
    key = next(key for key in ours | theirs if ours.get(key, ...) != theirs.get(key, ...))
    return _first_difference(f"{name}[{_shown(key)}]", ours.get(key, ...), theirs.get(key, ...))


def _shown(value: Any) -> str:
    """A short, printable form: the value may come from another member."""
    text = "missing" if value is ... else json.dumps(value, ensure_ascii=False, default=repr, skipkeys=True)
    text = "".join(filter(str.isprintable, text))
    return text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}..."


def _listed(items: Sequence[str], separator: str) -> str:
    more = f" and {len(items) - NAMED_MAX} more" if len(items) > NAMED_MAX else ""
    return separator.join(items[:NAMED_MAX]) + more
