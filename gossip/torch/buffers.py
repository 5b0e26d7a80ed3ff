"""Names the buffers that members do not exchange, and that differ between them.

The swarm's parameters mean nothing with another random projection, or with a codebook that each member updates alone.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from torch import nn

from gossip.loop.sketches import are_near, sketch
from gossip.protocol.interface.messages import BUFFER_SKETCH_BYTES_MAX
from gossip.torch.parameters import STATISTICS, sampled

GROUP_BYTES = 6  # of the sketch of a group of buffers: one in 4,000 that differ at random goes unnoticed
NAMED_MAX = 6
# What may differ without harm: caches, and the vectors of spectral normalisation, which converge by themselves.
HARMLESS = re.compile(r"cache|(^|\.)(weight)?_[uv]$")


class Buffers:
    """The same buffer of repeated layers is one group. Where there are too many groups, several share a sketch."""

    def __init__(self, model: nn.Module, shared: Sequence[str] = ()) -> None:
        """shared: names of buffers that are exchanged."""
        self._model = model
        kinds: dict[str, list[str]] = {}
        modules = dict(model.named_modules())
        for name, buffer in model.named_buffers():
            is_counter = buffer.numel() == 1 and not buffer.is_floating_point()
            owner = modules[name.rpartition(".")[0]]
            is_exchanged = name.endswith(STATISTICS) or name in shared
            if not (is_exchanged or is_counter or HARMLESS.search(name) or _only_measures(owner)):
                kinds.setdefault(re.sub(r"[0-9]+", "#", name), []).append(name)
        self._groups: list[list[str]] = [[] for _ in range(min(len(kinds), BUFFER_SKETCH_BYTES_MAX // GROUP_BYTES))]
        for number, names in enumerate(kinds.values()):
            self._groups[number % len(self._groups)] += names
        self._named: set[int] = set()  # groups

    def sketch(self) -> bytes:
        """Of the buffers as they are now; empty for a model without any."""
        now = dict(self._model.named_buffers()) if self._groups else {}
        samples = [[sampled(now[name]) for name in group if name in now] for group in self._groups]
        return b"".join(sketch(each, GROUP_BYTES) for each in samples)

    def news(self, ours: bytes, others: Iterable[bytes]) -> str:
        """A warning of those that differ from other members' by these sketches, unless it was given; else ""."""
        spans = [slice(start, start + GROUP_BYTES) for start in range(0, len(ours), GROUP_BYTES)]
        theirs = [each for each in others if len(each) == len(ours)]
        differ = {n for n, span in enumerate(spans) for each in theirs if not are_near(ours[span], each[span])}
        names = [name for number in sorted(differ - self._named) for name in self._groups[number]]
        self._named |= differ
        if not names:
            return ""
        more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
        return (
            f"another member has other values in the model's buffers: {', '.join(names[:NAMED_MAX])}{more}. gossip "
            "does not exchange these, so the common parameters may not fit this model. Give all members the same "
            "values, with one seed or one file, or let all of them join with shared_buffers=[...]"
        )


def _only_measures(module: nn.Module) -> bool:
    """Whether it is a loss or a metric: each member may weight classes by its own data."""
    return any(kind.__module__.startswith(("torch.nn.modules.loss", "torchmetrics")) for kind in type(module).__mro__)
