"""How much sooner the swarm gets through the run than its fastest member would alone, and when more cannot help."""

from collections.abc import Mapping
from typing import Any

from gossip.swarm.protocol.interface.events import Effect, Emit
from gossip.swarm.protocol.run_state.speed import SwarmSpeed

ENOUGH_MEMBERS = "enough members"  # the kind of the finding
MEMBERS_MIN = 3
WORTH_LOW = 0.5  # below this, half the members could do the same work if their steps counted in full
SETTLED_FROM = 0.3  # of the run; before that, the worth is low in any swarm, because the gain still rises
LOW_SHARE = 0.2  # of the run, for which the worth must stay low; it often is for a short while


class SpeedUp:
    """Averages the speed-up over the time in which this member has trained, also before a restart."""

    def __init__(self, speed: SwarmSpeed) -> None:
        self._speed = speed
        self._swarm_s = 0.0
        self._one_machine_s = 0.0  # what the fastest member would have needed for the same work
        self._low_from: float | None = None  # the fraction of the run since which a step has been worth little
        self._has_told = False

    @property
    def mean(self) -> float | None:
        """The speed-up so far, rounded; None before the first step."""
        return round(self._one_machine_s / self._swarm_s, 2) if self._swarm_s else None

    def on_trained(self, seconds: float) -> None:
        if speed_up := self._speed.speed_up:
            self._swarm_s += seconds
            self._one_machine_s += speed_up * seconds

    def check(self, fraction: float) -> list[Effect]:
        """Says once that further members would add little. `fraction` is the run's progress."""
        speed = self._speed
        if self._has_told or fraction < SETTLED_FROM or speed.training < MEMBERS_MIN or speed.mean_worth >= WORTH_LOW:
            self._low_from = None
            return []
        self._low_from = fraction if self._low_from is None else self._low_from
        if fraction < self._low_from + LOW_SHARE:
            return []
        self._has_told = True
        saw = f"{speed.training} members are {speed.speed_up:.1f} times as fast as the fastest of them alone"
        means = f"a step counts as {speed.mean_worth:.0%} of one machine's, so further members would add little"
        return [Emit.finding(ENOUGH_MEMBERS, saw, means, "faster members or links rather than more members")]

    def state_dict(self) -> dict[str, Any]:
        return {"speed_up": [self._swarm_s, self._one_machine_s]}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._swarm_s, self._one_machine_s = map(float, state.get("speed_up", (0.0, 0.0)))
