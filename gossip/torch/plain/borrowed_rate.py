"""Gives a member that has skipped epochs its peers' learning rate, until its own loop or scheduler knows the right one.

A loop that sets the next epoch's rate at the end of each has not set the rate of the epoch to which it has jumped.
"""

from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer

from gossip.torch.optim.scaled_rate import set_rate
from gossip.torch.optim.schedules import Rewind
from gossip.torch.scales import current_rate

RATE_TOLERANCE = 0.01  # peers' rates are rounded by less


class BorrowedRate:
    """Scales the rates of all of an optimizer's groups alike. `peers_rate` returns 0 if it is unknown."""

    def __init__(self, optimizer: Optimizer, schedulers: Sequence[Any], peers_rate: Callable[[], float]) -> None:
        self._optimizer = optimizer
        self._schedulers = schedulers
        self._peers_rate = peers_rate
        self._rewind = Rewind()
        self._own_rates: list[Any] = []  # from before the first change
        self._left_at: float | None = None  # the rate, for as long as it follows the peers'

    def on_epoch(self, *, is_needed: bool) -> None:
        self._left_at = current_rate(self._optimizer) if is_needed else None
        self.follow()

    def follow(self) -> None:
        """Take the peers' current rate, unless the loop has set one since the epoch began."""
        if self._left_at is None or (rate := current_rate(self._optimizer)) != self._left_at:
            self._left_at = None
        elif rate and (ratio := self._peers_rate() / rate) and abs(ratio - 1) > RATE_TOLERANCE:
            groups = self._optimizer.param_groups
            if not self._own_rates:
                self._own_rates = [group["lr"] * 1 for group in groups]  # `* 1` copies a tensor
                self._rewind.save(self._schedulers)
            for group in groups:
                set_rate(group, group["lr"] * ratio)
            self._left_at = current_rate(self._optimizer)

    def give_back(self) -> None:
        """Return the schedulers to their own rates before they are advanced, since most compute each from the last."""
        if self._own_rates:
            self._rewind.restore()
            for group, rate in zip(self._optimizer.param_groups, self._own_rates, strict=False):
                set_rate(group, rate)
        self._own_rates, self._left_at = [], None
