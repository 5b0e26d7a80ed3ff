"""Keeps training loops in step with their nodes and their peers, so that step counts do not depend on anyone's speed.

The members must be patient (tests/system/patience.py).
"""

import time
from collections.abc import Callable
from typing import Any

from patience import TIMEOUT_S

from gossip.swarm.protocol.interface.messages import Phase
from gossip.torch.ranks.member import Ranks

ROUND = 16  # the steps between two waits
OVERSHOOT_MAX = 2 * ROUND  # the most steps that a member makes after the run's last one


def is_shared_run(steps: int, planned: int) -> bool:
    """Return whether two members' steps make one run. Progress counts a round trip's work ahead, so a few may lack."""
    return planned - ROUND <= steps <= planned + 2 * OVERSHOOT_MAX


def wait_until(condition: Callable[[], Any]) -> None:
    deadline = time.perf_counter() + TIMEOUT_S
    while not condition():
        assert time.perf_counter() < deadline
        time.sleep(0.02)


def count_steps(swarm: Any) -> None:
    """Wait until the swarm's progress includes all steps of this member."""
    if not swarm._node.is_over:
        swarm._sync.report_at = 0
        swarm._trainer.wake()
        while swarm._node._counted_steps < swarm._trainer.steps and not swarm._node.is_over:
            swarm._node.wait_until_counted(0.1)
        swarm._node.recount()


def no_peer(steps: int) -> int:
    return 0


def keep_pace(swarm: Any, peer_steps: Callable[[int], int] = lambda steps: steps) -> None:
    """After each ROUND of steps, count them and wait for the only peer. Call this before each step, on all ranks.

    Args:
        swarm: The member, or None if it has left.
        peer_steps: Given this member's steps, returns how many the peer must have reported. A single member passes
            `no_peer`.
    """
    if isinstance(swarm, Ranks):
        swarm._steps_per_broadcast = min(swarm._steps_per_broadcast, ROUND // 4)  # a broadcast tells of the run's end
        swarm = swarm._member
    if swarm is None or swarm._trainer.steps % ROUND:
        return
    count_steps(swarm)
    if (steps := peer_steps(swarm._trainer.steps)) <= 0:
        return

    def may_continue() -> bool:
        return swarm._node.is_over or any(
            peer.samples >= steps or peer.is_spent or peer.phase == Phase.SETTLING for peer in swarm._node.others
        )

    wait_until(may_continue)
    swarm._node.recount()
