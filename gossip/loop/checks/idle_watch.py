"""Tells a loop that keeps asking whether the run is over, but makes no steps, that it may be stuck.

Such a loop cannot be told from a healthy one that fills a replay memory, collects a rollout or waits for members. So it
gets a notice and never an error. Does not know clocks: `now` (seconds, monotonic) is an argument.
"""

POLLS_MIN = 1_000  # fewer reads of `is_over` belong to long steps, evaluations or waits that sleep
FIRST_NOTICE_S = 15.0
NOTICE_BACKOFF = 10  # each further notice needs this many times as long, so that regular long rollouts get only one


class IdleWatch:
    """Counts the reads of `is_over` since the last step."""

    def __init__(self) -> None:
        self._polls = 0
        self._first_poll_at = 0.0
        self._notice_after_s = FIRST_NOTICE_S

    def on_step(self) -> None:
        self._polls = 0

    def on_poll(self, now: float) -> str:
        """Count a read, and return a notice for the user if one is due, or else ""."""
        if not self._polls:
            self._first_poll_at = now
        self._polls += 1
        idle_s = now - self._first_poll_at
        if self._polls < POLLS_MIN or idle_s < self._notice_after_s:
            return ""
        self._notice_after_s = NOTICE_BACKOFF * idle_s
        return (
            f"the loop has asked {self._polls:,} times in {idle_s:,.0f} s whether the run is over, and has made no "
            "step. That is fine while it warms up or waits. Otherwise, is this member's part of the data smaller than "
            "a batch? If its steps replay a CUDA graph, call swarm.step() after each replay"
        )
