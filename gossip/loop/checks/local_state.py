"""Warns if members have different values in a model's state that they do not average.

Examples are a fixed random projection or a codebook. Parameters that were trained with one member's values would not
work with another member's. They are compared by sketches, which are a few random projections of the values.
"""

import re
from collections.abc import Callable, Iterable, Mapping

from gossip.loop.model.mirror import Vector
from gossip.loop.model.sketches import are_near, sketch
from gossip.swarm.protocol.interface.messages import BUFFER_SKETCH_BYTES_MAX

# The size of the sketch of one group of tensors. Differing tensors go undetected in about 1 of 4,000 cases.
GROUP_BYTES = 6
LISTED_NAMES_MAX = 6


class LocalState:
    """Compares tensors with the peers', by one sketch for each group.

    Tensors whose names differ only in their layer numbers form a group. If there are too many groups, several share a
    sketch.

    Args:
        names: The tensors, in the same order on all members.
        read: Returns a float32 sample of each tensor's current values, by name.
        warning: The text for the user, with `{names}` in it.
    """

    def __init__(
        self, names: Iterable[str] = (), read: Callable[[], Mapping[str, Vector]] = dict, warning: str = ""
    ) -> None:
        self._read = read
        self._warning = warning
        names_by_pattern: dict[str, list[str]] = {}
        for name in names:
            names_by_pattern.setdefault(re.sub(r"[0-9]+", "#", name), []).append(name)
        self._groups: list[list[str]] = [
            [] for _ in range(min(len(names_by_pattern), BUFFER_SKETCH_BYTES_MAX // GROUP_BYTES))
        ]
        for index, similar_names in enumerate(names_by_pattern.values()):
            self._groups[index % len(self._groups)] += similar_names
        self._reported_groups: set[int] = set()

    def sketch(self) -> bytes:
        """Return a sketch of the current values, which is empty if there are none."""
        samples = self._read() if self._groups else {}
        groups = [[samples[name] for name in group if name in samples] for group in self._groups]
        return b"".join(sketch(group, GROUP_BYTES) for group in groups)

    def new_warning(self, local_sketch: bytes, others: Iterable[bytes]) -> str:
        """Return a warning about tensors that differ from a peer's and were not reported before, or ""."""
        spans = [slice(start, start + GROUP_BYTES) for start in range(0, len(local_sketch), GROUP_BYTES)]
        peer_sketches = [peer for peer in others if len(peer) == len(local_sketch)]
        differing_groups = {
            n for n, span in enumerate(spans) for peer in peer_sketches if not are_near(local_sketch[span], peer[span])
        }
        names = [name for index in sorted(differing_groups - self._reported_groups) for name in self._groups[index]]
        self._reported_groups |= differing_groups
        more = f" and {len(names) - LISTED_NAMES_MAX} more" if len(names) > LISTED_NAMES_MAX else ""
        return self._warning.replace("{names}", ", ".join(names[:LISTED_NAMES_MAX]) + more) if names else ""
