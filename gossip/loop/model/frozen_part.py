"""Tracks which initially frozen parameters have been unfrozen, and checks that members agree on the frozen values.

The members of a swarm average one flat vector of their trained parameters. The vector's layout is the set of tensors in
it. The swarm's settings describe the layout at the start of the run, and never change.

A member that unfreezes parameters restarts its networking threads with a longer vector. It lists the added tensors in
its status. Each peer adopts the new layout at its next step, even if it does not train these parameters yet. Message
headers identify the layout, so vectors with different layouts are never averaged. Parameters that are frozen again stay
in the vector.

Frozen values are compared by a digest (an exact hash), or by a sketch (random projections, which tolerate rounding).
"""

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from gossip.loop.model.sketches import are_near
from gossip.swarm.protocol.interface.messages import UNFROZEN_BYTES_MAX, Status

DIGEST_PREFIX = (
    "frozen parameters "  # prefix of the last line of a model's description, if the model has frozen parameters
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenPart:
    """The tensors that were frozen when the swarm began.

    A mask has one bit for each of these tensors. If there are very many, adjacent tensors share a bit.

    Attributes:
        unfrozen: The mask of the tensors that have been unfrozen, and are now exchanged with peers.
        full_mask: The mask of all tensors that could be unfrozen.
        newly_trained_mask: Returns the mask of the tensors that the user's loop trains, but that are not exchanged yet.
        sketch: Random projections of the tensors that are not exchanged.
        has_unstable_digest: Whether equal models may have different digests, as after quantization or rounding to
            float16.
        names: The names of the tensors that are not exchanged.
    """

    unfrozen: int = 0
    full_mask: int = 0
    newly_trained_mask: Callable[[], int] = lambda: 0
    sketch: bytes = b""
    has_unstable_digest: bool = False
    names: Sequence[str] = ()

    @property
    def layout(self) -> int:
        """A 64-bit id of the vector's layout, for payload headers; 0 while nothing is unfrozen."""
        return zlib.crc32(mask_bytes(self.unfrozen)) << 32

    def status_fields(self) -> dict[str, bytes]:
        """Return the fields of this member's status that describe its frozen tensors."""
        # The first byte is 1 if this member's digest is unstable, and otherwise 0.
        sketch = bytes([self.has_unstable_digest]) + self.sketch if self.sketch else b""
        return {"unfrozen": mask_bytes(self.unfrozen), "frozen_sketch": sketch}

    def has_same_layout(self, other: Status) -> bool:
        """Return whether the member with this status has unfrozen the same tensors."""
        return other.unfrozen == mask_bytes(self.unfrozen)

    def merged_mask(self, others: Sequence[Status]) -> int:
        """Return the mask of the tensors that this member or any of its peers has unfrozen."""
        mask = self.unfrozen
        for other in others:
            mask |= int.from_bytes(other.unfrozen, "little") & self.full_mask
        return mask

    def matches_by_sketch(self, others: Sequence[Status]) -> bool:
        """Return whether the frozen tensors match the swarm's by their sketches, although the digests differ.

        Differing digests are tolerated only if tensors have been unfrozen, or if some member's digest is unstable. The
        first byte of a peer's `frozen_sketch` is 1 if its digest is unstable, and the rest is the sketch.
        """
        sketches = [other.frozen_sketch for other in others if self.has_same_layout(other)]
        digest_may_differ = (
            bool(self.unfrozen) or self.has_unstable_digest or any(sketch.startswith(b"\1") for sketch in sketches)
        )
        return digest_may_differ and (not sketches or any(are_near(self.sketch, sketch[1:]) for sketch in sketches))


def mask_bits(tensors: int) -> list[int]:
    """Return the bit of each of so many frozen tensors in a mask."""
    count = min(tensors, 8 * UNFROZEN_BYTES_MAX)
    return [1 << (index * count // tensors) for index in range(tensors)]


def mask_bytes(mask: int) -> bytes:
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")
