"""Tests the schedulers that a loop does not pass, for a member that makes every third step of a run."""

from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from torch.optim import lr_scheduler  # noqa: E402

from gossip.torch.plain.borrowed_rate import BorrowedRate  # noqa: E402
from gossip.torch.plain.found_schedules import FoundSchedules, find_schedulers  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.filterwarnings("ignore::UserWarning")]


def new_optimizer() -> Any:
    return torch.optim.SGD([torch.zeros(1, requires_grad=True)], 1.0)


@pytest.mark.parametrize(("first", "begins_at", "every"), [(0, 0, 1), (150, 0, 1), (0, 90, 1), (0, 0, 10)])
def test_scheduler_advances_by_what_the_loop_skips(first: int, begins_at: int, every: int) -> None:
    """The loop joins at `first`, and from `begins_at` on steps its scheduler after `every` steps of its own."""
    scheduler = lr_scheduler.ExponentialLR(new_optimizer(), 0.99)
    found = FoundSchedules([scheduler], may_count_epochs=True)
    for own, step in enumerate(range(first, 300, 3), 1):
        found.on_step(step + 1, 300, is_behind=True)
        if step >= begins_at and own % every == 0:
            scheduler.step()
    assert scheduler.last_epoch == pytest.approx((300 - begins_at) / every, abs=8 if every == 1 else 2)


def test_latecomer_has_the_peers_rate_until_its_scheduler_has_caught_up() -> None:
    scheduler = lr_scheduler.ExponentialLR(optimizer := new_optimizer(), 0.5)
    borrowed = BorrowedRate(optimizer, [scheduler], lambda: 0.125)
    found, rates = FoundSchedules([scheduler], False, borrowed.give_back), []
    for epoch in 3, 4, 6:
        found.on_epoch(epoch, 10, is_behind=True)
        borrowed.on_epoch(is_needed=epoch == 3)
        rates.append(optimizer.param_groups[0]["lr"])
        scheduler.step()
    assert rates == [0.5**3, 0.5**4, 0.5**6]


def test_only_the_optimizers_outermost_scheduler_is_found() -> None:
    optimizer, _other = new_optimizer(), lr_scheduler.StepLR(new_optimizer(), 1)
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.StepLR(optimizer, 5)]
    outer, _plateau = lr_scheduler.SequentialLR(optimizer, parts, [5]), lr_scheduler.ReduceLROnPlateau(optimizer)
    assert find_schedulers([optimizer]) == [outer]
