"""The parameters that were frozen when a swarm began: which of them are trained by now, and whether the rest agree.

A swarm's experiment describes the model as it was then, and never changes. A member that unfreezes parameters starts
its node again with a longer vector, and says in its status which ones it has added. The others do the same at their
next step, whether or not they train these parameters yet. Until then the headers of their payloads differ, so nothing
is mixed between vectors of different layouts. Parameters that are frozen again stay in the vector.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from gossip.loop.sketches import are_near
from gossip.protocol.interface.messages import Status

DIGEST = "frozen parameters "  # begins the last line of a model's description, if it has any


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenPart:
    """Masks have a bit for each of these tensors, or for each few of them where they are very many.

    unfrozen: those that are exchanged. possible: those that can be. newly_trained: returns the others that are trained now.
    sketch: of all that are not exchanged. has_unstable_digest: it may differ between equal models, as after rounding
    to float16, or quantization.
    names: of these.
    """

    unfrozen: int = 0
    full_mask: int = 0
    newly_trained: Callable[[], int] = lambda: 0
    sketch: bytes = b""
    has_unstable_digest: bool = False
    names: Sequence[str] = ()

    @property
    def layout(self) -> int:
        """A 64-bit number for the headers of payloads: 0 while nothing is unfrozen."""
        return zlib.crc32(mask_bytes(self.unfrozen)) << 32

    def status_fields(self) -> dict[str, bytes]:
        """Fields of this member's status."""
        sketch = bytes([self.has_unstable_digest]) + self.sketch if self.sketch else b""
        return {"unfrozen": mask_bytes(self.unfrozen), "frozen_sketch": sketch}

    def has_same_layout(self, other: Status) -> bool:
        """Whether that member's vector has the same layout."""
        return other.unfrozen == mask_bytes(self.unfrozen)

    def merged_mask(self, others: Sequence[Status]) -> int:
        """The mask of all that this member or another one exchanges."""
        mask = self.unfrozen
        for other in others:
            mask |= int.from_bytes(other.unfrozen, "little") & self.full_mask
        return mask

    def matches_by_sketch(self, others: Sequence[Status]) -> bool:
        """Whether these are the swarm's parameters, though they are not described as they were when it began."""
        sketches = [other.frozen_sketch for other in others if self.has_same_layout(other)]
        digest_may_differ = (
            bool(self.unfrozen) or self.has_unstable_digest or any(sketch.startswith(b"\1") for sketch in sketches)
        )
        return digest_may_differ and (not sketches or any(are_near(self.sketch, sketch[1:]) for sketch in sketches))


def mask_bytes(mask: int) -> bytes:
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")
