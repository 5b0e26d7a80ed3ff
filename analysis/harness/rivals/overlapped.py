"""The methods of rounds.py without their waits: members go on training while an update is on the link.

As in Streaming DiLoCo (arXiv 2501.18512), the model is cut into fragments that take turns, so the link is always
busy and an update is late by only its own time on the link. When a fragment's mean arrives, each member keeps what it
has learnt since it sent, as in Delayed Gradient Averaging (Zhu et al., NeurIPS 2021).
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from harness.rivals.packing import Packing
from harness.rivals.rounds import Member, OuterOptimizer, compress_all, compress_with_feedback
from harness.rivals.sparse_loco import CHUNK

FRAGMENTS_MAX = 8


def fragments(size: int, period: int) -> list[slice]:
    """Cut `size` values into nearly equal runs of whole chunks, at most one for each step of a period."""
    chunks = -(-size // CHUNK)
    count = min(FRAGMENTS_MAX, period, chunks)
    return [slice(*ends) for ends in pairwise(min(size, chunks * n // count * CHUNK) for n in range(count + 1))]


class _Fragment:
    """The common values of one fragment, and what is on the link."""

    def __init__(self, members: Sequence[Member], part: slice, outer: tuple[float, float]) -> None:
        self._members = members
        self._part = part
        self._outer = OuterOptimizer(members[0].read()[part], *outer)
        self._residuals = np.zeros((len(members), part.stop - part.start), np.float32)
        self._mean_residual = np.zeros_like(self._outer.x)
        self._sent = np.empty(0, np.float32)

    def send(self) -> None:
        self._sent = np.array([member.read()[self._part] for member in self._members])

    def receive(self, packing: Packing, feedback: float, all_gather: bool) -> None:
        mean = compress_all(self._sent - self._outer.x, self._residuals, packing, feedback).mean(0)
        if not all_gather:
            mean = compress_with_feedback(mean, self._mean_residual, packing, feedback)
        common = self._outer.step(mean)
        for member, sent in zip(self._members, self._sent, strict=True):
            x = member.read()
            x[self._part] = common + (x[self._part] - sent)
            member.write(x)


def train(
    members: Sequence[Member],
    steps: int,
    period: int,
    packing: Packing,
    *,
    outer: tuple[float, float],
    feedback: float,
    all_gather: bool,
) -> float:
    """Train the members in lockstep. They end with one model, after a last round for which they wait.

    Args:
        members: The members, which all start from the same model.
        steps: The number of local steps of each member.
        period: The steps that pass while the link carries all fragments once.
        packing: The compression of the updates.
        outer: The learning rate and the momentum of the outer optimizer.
        feedback: The fraction of each compression error that is added to the fragment's next update.
        all_gather: Whether every member receives every update.

    Returns:
        The number of rounds that the link has carried, with the last one. A fragment counts by its size.
    """
    size = members[0].read().size
    parts = fragments(size, period)
    all_fragments = [_Fragment(members, part, outer) for part in parts]
    by_first_step = {period * number // len(parts): number for number in range(len(parts))}
    on_link: _Fragment | None = None
    sent = 0
    for step in range(steps):
        if step and (number := by_first_step.get(step % period)) is not None:
            if on_link:
                on_link.receive(packing, feedback, all_gather)
            (on_link := all_fragments[number]).send()
            sent += parts[number].stop - parts[number].start
        for member in members:
            member.step(step / steps)
    for fragment in all_fragments:  # the one on the link is abandoned, and sent anew
        fragment.send()
        fragment.receive(packing, feedback, all_gather)
    return sent / size + 1
