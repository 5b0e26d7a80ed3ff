"""Methods that train in synchronous rounds, on flat vectors, for any trainer and any transport.

After each round, the members average their updates, and an outer optimizer applies the mean to their common model.

    local SGD (arXiv 1805.09767), or FedAvg (arXiv 1602.05629)   an outer learning rate of 1
    DiLoCo (arXiv 2311.08105)                                    Nesterov's momentum as the outer optimizer
    SCAFFOLD (arXiv 1910.06378, option II)                       FedAvg, with control variates in each step
    SparseLoCo (arXiv 2508.15706)                                the compression of sparse_loco.py, and error feedback
"""

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from harness.rivals.packing import Packing
from harness.rivals.task import Vector

OUTER_SETTINGS = {"local": (1.0, 0.0), "diloco": (0.7, 0.9)}  # (outer learning rate, momentum) from the papers


class OuterOptimizer:
    """Nesterov SGD on the common model `x`, float32[dim]. A member's update is its own model minus `x`."""

    def __init__(self, x: Vector, rate: float = 1.0, momentum: float = 0.0) -> None:
        self.x = x.copy()
        self._velocity = np.zeros_like(x)
        self._rate = rate
        self._momentum = momentum

    def step(self, mean_update: Vector) -> Vector:
        """Apply the members' mean update, and return the new common model."""
        self._velocity = self._momentum * self._velocity + mean_update
        self.x += self._rate * (mean_update + self._momentum * self._velocity)
        return self.x


def round_trip(vector: Vector, packing: Packing) -> Vector:
    """Return the vector after compression and decompression, as its receiver would see it."""
    return packing.unpack(packing.pack(vector), vector.size)


def compress_with_feedback(update: Vector, residual: Vector, packing: Packing, feedback: float) -> Vector:
    """Compress an update with error feedback, and return it as its receiver would see it.

    Args:
        update: The vector to send.
        residual: The compression error of earlier rounds. Updated in place.
        packing: The compression.
        feedback: The fraction of the residual that is added to the update, from 0 to 1.
    """
    corrected = feedback * residual + update
    sent = round_trip(corrected, packing)
    residual[:] = corrected - sent
    return sent


def compress_all(updates: Vector, residuals: Vector, packing: Packing, feedback: float) -> Vector:
    """Return the members' updates, float32[members, dim], as their receivers would see them. Updates `residuals`."""
    return np.array([compress_with_feedback(*pair, packing, feedback) for pair in zip(updates, residuals, strict=True)])


def round_bytes(size: int, members: int, packing: Packing, all_gather: bool = False) -> float:
    """Return the bytes that one member sends to average `size` values by all-reduce or all-gather, without framing."""
    all_gather_bytes = len(packing.pack(np.zeros(size, np.float32))) * (members - 1)
    return all_gather_bytes if all_gather else 2 * all_gather_bytes / members


class Member(Protocol):
    """A model and its optimizer, with one member's data."""

    def step(self, progress: float) -> float:
        """Make one training step at `progress` (0 to 1) through the run, and return the step's learning rate."""

    def read(self) -> Vector:
        """Return the parameters as a flat vector."""

    def write(self, x: Vector) -> None:
        """Replace the parameters by the flat vector `x`."""


def train(
    members: Sequence[Member],
    steps: int,
    budget_bytes: float,
    packing: Packing,
    *,
    outer: tuple[float, float] = OUTER_SETTINGS["local"],
    control_variates: bool = False,
    is_statistic: NDArray[np.bool_] | None = None,
    feedback: float = 0.0,
    all_gather: bool = False,
) -> int:
    """Train the members in lockstep in this process, in as many rounds as the byte budget allows.

    Args:
        members: The members, which all start from the same model.
        steps: The total number of local steps of each member.
        budget_bytes: The bytes that each member may send.
        packing: The compression of the updates.
        outer: The learning rate and the momentum of the outer optimizer.
        control_variates: Whether to use SCAFFOLD. It sends no more than FedAvg, because the variates follow from the
            mean update when all members take part in each round.
        is_statistic: bool[dim], true for running statistics, which are averaged exactly and get no correction.
        feedback: The fraction of each compression error that is added to the next round's vector.
        all_gather: Whether every member receives every update, as sparse updates require. Otherwise the mean is sent,
            and is compressed too.

    Returns:
        The number of rounds.
    """
    outer_optimizer = OuterOptimizer(members[0].read(), *outer)
    statistic_indices = np.flatnonzero([] if is_statistic is None else is_statistic)
    rounds = max(
        1, min(steps, round(budget_bytes / round_bytes(outer_optimizer.x.size, len(members), packing, all_gather)))
    )
    variates = np.zeros((len(members), outer_optimizer.x.size), np.float32)
    residuals = np.zeros_like(variates)
    mean_residual = np.zeros_like(outer_optimizer.x)
    for round_steps in np.array_split(np.arange(steps), rounds):
        for member, variate in zip(members, variates, strict=True):
            rate_sum = 0.0
            for step in round_steps.tolist():
                rate = member.step(step / steps)
                rate_sum += rate
                if control_variates:
                    member.write(member.read() + np.float32(rate) * variate)
        updates = np.array([member.read() - outer_optimizer.x for member in members])
        outer_optimizer.x[statistic_indices] += updates[:, statistic_indices].mean(0)
        updates[:, statistic_indices] = 0
        updates = compress_all(updates, residuals, packing, feedback)
        updates[:, statistic_indices] = 0  # reset again, because some compressors cannot represent 0
        if control_variates:
            variates += (updates.mean(0) - updates) / np.float32(max(rate_sum, 1e-12))
        mean = updates.mean(0)
        if not all_gather:
            mean[:] = compress_with_feedback(mean, mean_residual, packing, feedback)
            mean[statistic_indices] = 0
        outer_optimizer.step(mean)
        for member in members:
            member.write(outer_optimizer.x)
    return rounds
