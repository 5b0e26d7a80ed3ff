"""Allocates each training thread's working memory, with the sizes that execution_plan.py computes."""

from collections.abc import Sequence

import numpy as np

from gossip.builtin.kernels import step, team
from gossip.builtin.kernels.lanes import LANES
from gossip.builtin.models.execution_plan import WorkspaceSizes


def workspaces(sizes: Sequence[WorkspaceSizes]) -> tuple[step.Workspace, ...]:
    """Allocate one workspace per thread. Unused parts take no memory, since pages are mapped on first use."""
    threads = len(sizes)
    sum_count = 2 * sizes[0].channels
    # All threads share these two arrays. `flags` holds synchronisation counters, followed by a sleep flag per thread.
    flags = np.zeros(team.PARKED + team.TEAM_MAX, np.int64)
    partial_sums = np.zeros((threads, sum_count))
    return tuple(
        step.Workspace(
            values=_aligned_zeros(size.groups, size.values),
            lane_mask=_aligned_zeros(size.groups, LANES),
            prepared=_aligned_zeros(1, size.prepared)[0],
            scratch=_aligned_zeros(1, size.scratch)[0],
            sums=np.zeros(sum_count),
            rank=rank,
            size=threads,
            flags=flags,
            partial_sums=partial_sums,
        )
        for rank, size in enumerate(sizes)
    )


def _aligned_zeros(rows: int, columns: int) -> np.ndarray:
    """Return zeros, float32[rows, columns], aligned so that no 16-sample vector crosses a cache line."""
    raw = np.zeros(4 * rows * columns + 64, np.uint8)
    start = -raw.ctypes.data % 64
    return raw[start : start + 4 * rows * columns].view(np.float32).reshape(rows, columns)
