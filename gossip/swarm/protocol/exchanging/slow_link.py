"""Warns the user early if their internet link is too slow to benefit from the swarm, and suggests remedies.

The criterion is how many times the bandwidth allows the whole model to be averaged with a peer during the run. With
fewer than three averagings, members with IID data gain nothing over a single machine.
"""

import math

from gossip.swarm.protocol.interface.events import Effect, Emit

FINDING_KIND = "link too slow"
BITS_PER_PARAMETER = 3.5  # bits that a node uploads per averaged parameter: the mean over a request and its reply
DOWNLOAD_BITS = 8  # the most bits per parameter that a newcomer usually downloads
AVERAGINGS_MIN = 3  # warn if the whole model can be averaged fewer times in a run
AVERAGINGS_RECOMMENDED = 8  # the number of averagings that the advice aims at
# The link must be slow for this long before a warning, because the speed estimate is briefly too low after congestion
# first occurs.
SLOW_DURATION_S = 5.0
# After this fraction of the run, a warning would come too late to help. A member that has just joined still gets one,
# since it may prefer to leave, and not delay the final averaging.
WARNING_PROGRESS_MAX = 0.5


class SlowLinkWatch:
    """Monitors the link speed, and warns at most once per run."""

    def __init__(self, parameters: int) -> None:
        self._has_reported = False
        self._model_bytes = parameters * BITS_PER_PARAMETER / 8
        self._slow_since = self._first_check_at = math.inf

    def check(self, bytes_per_s: float, run_s: float, progress: float, now: float) -> list[Effect]:
        """Return a warning event if the link has been too slow for a while.

        Args:
            bytes_per_s: The link speed, or infinity if it is unknown.
            run_s: The expected duration of the whole run at its current speed.
            progress: The completed fraction of the run.
            now: The current time in seconds.
        """
        is_slow = bytes_per_s * run_s < AVERAGINGS_MIN * self._model_bytes
        self._slow_since = min(self._slow_since, now) if is_slow else math.inf
        self._first_check_at = min(self._first_check_at, now)
        is_too_late = progress >= WARNING_PROGRESS_MAX and now > self._first_check_at + 2 * SLOW_DURATION_S
        if self._has_reported or now < self._slow_since + SLOW_DURATION_S or is_too_late:
            return []
        averagings = bytes_per_s * run_s / self._model_bytes
        factor = math.ceil(AVERAGINGS_RECOMMENDED / averagings)
        speed = _format_speed(bytes_per_s)
        observation = f"at {speed}, this link averages the model only {averagings:.2g} times in the whole run"
        download_share = DOWNLOAD_BITS / BITS_PER_PARAMETER / averagings
        download_time = "the whole run" if download_share >= 1 else f"{download_share:.0%} of the run"
        consequence = (
            "members will hardly beat one machine that has all data, "
            f"and sending the model to one newcomer may take {download_time}"
        )
        advice = (
            f"an upload of {_format_speed(factor * bytes_per_s)}, a run {factor} times as long, "
            f"or 1/{factor} of the trained parameters, as with frozen layers or LoRA"
        )
        self._has_reported = True
        return [Emit.finding(FINDING_KIND, observation, consequence, advice)]


def _format_speed(bytes_per_s: float) -> str:
    """Format a speed with two significant digits, in the form that `--upload` accepts."""
    mbit_per_s = float(f"{8e-6 * bytes_per_s:.2g}")
    return f"{mbit_per_s:g} mbit/s"
