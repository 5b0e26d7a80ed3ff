"""A thread pool (a team) that computes the gradient of one batch in parallel.

The calling thread has rank 0, and the other threads are called helpers. After a step, each helper busy-waits briefly,
because the next step usually follows immediately. If no step arrives, the helper sleeps. A step allocates no memory and
takes no lock.
"""

import threading
from collections.abc import Sequence

import numpy as np

from gossip.builtin.kernels import step, team
from gossip.kernels.denormals import flush_denormals


class _SharedState:
    """The state shared with helper threads.

    The helpers must not reference the Team itself, so that it can be garbage-collected and stop them in `__del__`.
    """

    def __init__(self, table: np.ndarray, workspaces: Sequence[step.Workspace]) -> None:
        self.table = table
        self.workspaces = workspaces
        self.flags = workspaces[0].flags
        self.wake_semaphores = [threading.Semaphore(0) for _ in workspaces]
        # (step number, x, gradient, helper gradients, samples, smoothing, team size). None tells the helpers to exit.
        self.job: tuple | None = None

    def run_helper(self, rank: int) -> None:
        flush_denormals()
        last_step = 0
        while True:
            if not team.spin_until_started(self.flags, last_step) and team.park(self.flags, rank, last_step):
                self.wake_semaphores[rank].acquire()
            if not team.has_started(self.flags, last_step):
                continue
            job = self.job
            if job is None:
                return
            # A step does not wait for helpers that it does not use. So the step that woke this thread may be over, and
            # `job` may belong to a later step. The step number is therefore taken from `job`.
            last_step, *args, size = job
            if rank < size:
                step.loss_and_grad_in_team(self.table, *args, self.workspaces[rank]._replace(size=size))


class Team:
    """A pool of threads that split a batch between them. Only one thread at a time may call it."""

    def __init__(self, table: np.ndarray, workspaces: Sequence[step.Workspace]) -> None:
        """Create a team with one workspace per thread. The workspaces must share their flags and partial sums."""
        self._shared = _SharedState(table, workspaces)
        self._helper_gradients = np.zeros((0, 0), np.float32)
        self._has_started_helpers = False
        self.limit = len(workspaces)  # most threads to use; may change between steps

    def loss_and_grad(
        self, x: np.ndarray, gradient: np.ndarray, samples: step.Samples, smoothing: float, size: int
    ) -> float:
        """Run `step.loss_and_grad` on `size` threads, at most one per group of 16 samples in the batch."""
        shared = self._shared
        if not self._has_started_helpers:
            self._start_helpers(x, gradient, samples, smoothing)
        job = (x, gradient, self._helper_gradients, samples, smoothing)
        shared.job = (int(shared.flags[team.STARTED]) + 1, *job, size)
        self._start_step()
        return step.loss_and_grad_in_team(shared.table, *job, shared.workspaces[0]._replace(size=size))

    def _start_helpers(self, x: np.ndarray, gradient: np.ndarray, samples: step.Samples, smoothing: float) -> None:
        shared = self._shared
        size = len(self._shared.workspaces)
        self._helper_gradients = np.zeros((size - 1, x.size), np.float32)
        single_workspace = shared.workspaces[0]._replace(size=1)
        # Compile the kernel with a single-threaded call before the helpers start.
        step.loss_and_grad_in_team(
            shared.table, x, gradient, self._helper_gradients, samples, smoothing, single_workspace
        )
        for rank in range(1, size):
            threading.Thread(target=shared.run_helper, args=(rank,), name=f"trainer-{rank}", daemon=True).start()
        self._has_started_helpers = True

    def _start_step(self) -> None:
        shared = self._shared
        team.start(shared.flags)
        for rank in range(1, len(shared.workspaces)):
            if team.wake(shared.flags, rank):
                shared.wake_semaphores[rank].release()

    def __del__(self) -> None:
        if self._has_started_helpers:
            self._shared.job = None
            self._start_step()
