"""Warns if the members of a swarm have different values in model buffers that they do not average.

Examples are a fixed random projection or a codebook. Parameters that were trained with one member's buffer would not
work with another member's. Buffers are compared by sketches, which are a few random projections of their values.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from torch import nn

from gossip.loop.sketches import are_near, sketch
from gossip.protocol.interface.messages import BUFFER_SKETCH_BYTES_MAX
from gossip.torch.parameters import RUNNING_STATISTIC_NAMES, sketch_sample

# The size of the sketch of one group of buffers. Differing buffers go undetected in about 1 of 4,000 cases.
GROUP_BYTES = 6
LISTED_NAMES_MAX = 6
# Buffers that may differ: caches, and the vectors of spectral normalisation, which converge by themselves.
IGNORED_BUFFERS = re.compile(r"cache|(^|\.)(weight)?_[uv]$")


class Buffers:
    """Compares a model's buffers with peers' buffers, by one sketch for each group of buffers.

    Buffers whose names differ only in their layer numbers form a group. If there are too many groups, several share a
    sketch.
    """

    def __init__(self, model: nn.Module, shared_buffers: Sequence[str] = ()) -> None:
        """Group the model's buffers, except those named in `shared_buffers`, which are exchanged."""
        self._model = model
        names_by_pattern: dict[str, list[str]] = {}
        modules = dict(model.named_modules())
        for name, buffer in model.named_buffers():
            is_counter = buffer.numel() == 1 and not buffer.is_floating_point()
            owner = modules[name.rpartition(".")[0]]
            is_exchanged = name.endswith(RUNNING_STATISTIC_NAMES) or name in shared_buffers
            if not (is_exchanged or is_counter or IGNORED_BUFFERS.search(name) or _is_loss_or_metric(owner)):
                names_by_pattern.setdefault(re.sub(r"[0-9]+", "#", name), []).append(name)
        self._groups: list[list[str]] = [
            [] for _ in range(min(len(names_by_pattern), BUFFER_SKETCH_BYTES_MAX // GROUP_BYTES))
        ]
        for index, names in enumerate(names_by_pattern.values()):
            self._groups[index % len(self._groups)] += names
        self._reported_groups: set[int] = set()

    def sketch(self) -> bytes:
        """Return a sketch of the buffers' current values, which is empty if the model has none."""
        buffers = dict(self._model.named_buffers()) if self._groups else {}
        samples = [[sketch_sample(buffers[name]) for name in group if name in buffers] for group in self._groups]
        return b"".join(sketch(group_samples, GROUP_BYTES) for group_samples in samples)

    def new_warning(self, local_sketch: bytes, others: Iterable[bytes]) -> str:
        """Return a warning about buffers that differ from a peer's and were not reported before, or ""."""
        spans = [slice(start, start + GROUP_BYTES) for start in range(0, len(local_sketch), GROUP_BYTES)]
        peer_sketches = [peer for peer in others if len(peer) == len(local_sketch)]
        differing_groups = {
            n for n, span in enumerate(spans) for peer in peer_sketches if not are_near(local_sketch[span], peer[span])
        }
        names = [name for index in sorted(differing_groups - self._reported_groups) for name in self._groups[index]]
        self._reported_groups |= differing_groups
        if not names:
            return ""
        more = f" and {len(names) - LISTED_NAMES_MAX} more" if len(names) > LISTED_NAMES_MAX else ""
        return (
            f"another member has other values in the model's buffers: {', '.join(names[:LISTED_NAMES_MAX])}{more}. "
            "gossip does not exchange these buffers, so the averaged parameters may not work with this member's "
            "values. Give all members the same values, with one seed or one file, or let all of them join with "
            "shared_buffers=[...]"
        )


def _is_loss_or_metric(module: nn.Module) -> bool:
    """Return whether a module is a loss or a metric, whose class weights may depend on a member's own data."""
    return any(cls.__module__.startswith(("torch.nn.modules.loss", "torchmetrics")) for cls in type(module).__mro__)
