"""Measures the throughput of this node's trainer, and adds up the speeds that the members claim.

A member's *work* is its samples, each weighted by what it is worth to the run.
"""

from collections import deque
from collections.abc import Sequence

from gossip.swarm.protocol.exchanging.data_weight import CLAIM_FACTOR_MAX, bounded
from gossip.swarm.protocol.interface.bookkeeping import lower_median
from gossip.swarm.protocol.interface.messages import Phase, Status

WINDOW_S = 5.0  # the speed is averaged over this time, because a single report is too noisy on a slow node
LONG_STEP_S = 0.1  # after a step that takes at least this long, the run's progress is updated immediately


class Speed:
    """Samples per second, measured between reports of the trainer."""

    def __init__(self, batch: int = 1) -> None:
        self.initial_per_s = 0.0  # samples per second, used until there is a measurement
        self.samples = 0  # the trainer's total sample count at its last report
        self._last_report_at = 0.0
        self._report_interval_s = 0.0  # time between the last two reports
        self.step_samples = float(batch)  # samples per step
        self.worth = 1.0  # the work per sample in the last report
        self._work = 0.0  # the trainer's total at its last report
        self._was_single_step = False  # whether the last report covered a single step
        self._reports: deque[tuple[float, int]] = deque()  # (time, samples) of reports within WINDOW_S

    def restart(self, samples: int, now: float) -> None:
        self.samples = samples
        self._last_report_at = now
        self._report_interval_s = 0.0
        self._reports = deque([(now, samples)])

    def on_report(
        self, samples: int, work: float | None, step_samples: float, now: float, factor: float = 1.0
    ) -> float:
        """Records the trainer's totals, as in `StepsDone`, and returns its new work, times `factor`."""
        new_samples = max(0, samples - self.samples)
        # The total may begin at any value, but a sample is never worth more than 1.
        new_work = new_samples if work is None else min(new_samples, max(0.0, work - self._work))
        new_work *= factor
        self._work = self._work + new_samples if work is None else work
        if new_samples:
            self.worth = new_work / new_samples
            self.step_samples = step_samples
        self._was_single_step = samples - self.samples <= step_samples
        self._report_interval_s = now - self._last_report_at
        self._last_report_at = now
        self.samples = samples
        while len(self._reports) > 1 and self._reports[1][0] <= now - WINDOW_S:
            self._reports.popleft()
        if not self._reports or now - self._reports[-1][0] >= WINDOW_S / 10:
            self._reports.append((now, samples))
        return new_work

    def on_stall(self, seconds: float) -> None:
        """Excludes `seconds` of process suspension from the measurement."""
        self._last_report_at += seconds
        self._reports = deque((at + seconds, samples) for at, samples in self._reports)

    @property
    def has_long_steps(self) -> bool:
        """Whether steps are so slow that the trainer reports each one separately."""
        return self._was_single_step and self._report_interval_s >= LONG_STEP_S

    def first_step_per_s_max(self, now: float) -> float:
        """Returns the speed of a trainer whose first step ends now, but after at least a second."""
        return self.step_samples / max(1.0, now - self._last_report_at)

    def per_s(self, now: float) -> float:
        """Returns the samples per second over the last WINDOW_S; falls towards 0 while no reports arrive."""
        if not self._reports:
            return self.initial_per_s
        start_time, start_samples = self._reports[0]
        elapsed_s = self._last_report_at - start_time
        if elapsed_s <= 0:
            return self.initial_per_s
        is_silent = now - self._last_report_at > max(WINDOW_S, 2 * elapsed_s)
        return (self.samples - start_samples) / (now - start_time if is_silent else elapsed_s)


class SwarmSpeed:
    """The speeds of all members at the last `count`. Each claim is bounded by a multiple of the median."""

    def __init__(self, batch: int = 1) -> None:
        self.own = Speed(batch)
        self.peers = 0  # live members that hold a model, without this one
        self.peer_progress: list[float] = []  # what their statuses claim
        self.training = 0  # members that train, with this one
        self.work_per_s = 0.0
        self.speed_up = 0.0  # `work_per_s` over the samples per second of the fastest member; 0 if unknown
        self.mean_worth = 1.0
        self.per_own_work = 1.0  # the swarm's work for each unit of ours, but at most the number of members
        self.peers_limit_per_s = 0.0  # the peers' work, as if those that have stopped went on
        self.max_plausible_per_s = 0.0  # the most samples per second to believe of one member; 0 if unknown

    @property
    def step_work(self) -> float:
        return self.own.step_samples * self.own.worth

    def count(self, peers: Sequence[Status], is_training: bool, now: float) -> None:
        """Adds up the speeds. A peer that states none is assumed to be like this member."""
        own_per_s = self.own.per_s(now)
        claims = [(own_per_s, self.own.worth, is_training)]
        for peer in peers:
            trains = peer.phase == Phase.TRAINING
            # The last work of a member that has stopped may still be on its way.
            per_s = peer.samples_per_s if trains else peer.samples / max(1.0, peer.run_s)
            claims.append((per_s, peer.worth, trains) if per_s else (own_per_s, self.own.worth, trains))
        # First steps count with the highest speed that they can still have, so that one false claim is not the median.
        speeds = [per_s or self.own.first_step_per_s_max(now) for per_s, _, trains in claims if per_s or trains]
        self.max_plausible_per_s = CLAIM_FACTOR_MAX * lower_median(speeds)
        claims = [(min(per_s, self.max_plausible_per_s), worth, trains) for per_s, worth, trains in claims]
        training = [(per_s, worth) for per_s, worth, trains in claims if trains]
        self.peers = len(peers)
        self.peer_progress = [peer.swarm_samples for peer in peers]
        self.training = len(training)
        self.peers_limit_per_s = sum(per_s * worth for per_s, worth, _ in claims[1:])
        self.work_per_s, self.speed_up = work_and_speed_up(training)
        self.mean_worth = self.work_per_s / sum(per_s for per_s, _ in training) if self.work_per_s else 1.0
        own_work_per_s = own_per_s * self.own.worth
        self.per_own_work = max(1.0, min(len(claims), self.work_per_s / own_work_per_s)) if own_work_per_s else 1.0


def work_and_speed_up(claims: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Returns the members' work per second, and its ratio to the samples per second of the fastest; 0 if unknown.

    Args:
        claims: Each training member's samples per second, and what one of them is worth.
    """
    claims = [claim for claim in claims if claim[0]]
    if not claims:
        return 0.0, 0.0
    speeds = bounded([per_s for per_s, _ in claims])
    work_per_s = sum(per_s * worth for per_s, (_, worth) in zip(speeds, claims, strict=True))
    return work_per_s, work_per_s / max(speeds)
