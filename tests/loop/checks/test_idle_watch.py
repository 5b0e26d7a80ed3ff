"""A loop without steps is told when it may be stuck, and is left alone while it warms up."""

from gossip.loop.checks.idle_watch import IdleWatch


def notice_times(watch: IdleWatch, polls: int, every_s: float, start: float = 0.0) -> list[int]:
    times = [start + number * every_s for number in range(polls)]
    return [round(now) for now in times if watch.on_poll(now)]


def test_short_warm_up_gets_no_notice_however_many_polls_it_makes() -> None:
    assert not notice_times(IdleWatch(), 50_000, 1e-4)


def test_slow_polling_gets_no_notice() -> None:
    """As in a loop that sleeps until other members have joined."""
    assert not notice_times(IdleWatch(), 900, 1.0)


def test_stuck_loop_is_told_ever_more_rarely() -> None:
    assert notice_times(IdleWatch(), 200_000, 0.01) == [15, 150, 1500]


def test_regular_long_rollouts_get_one_notice() -> None:
    watch = IdleWatch()
    notices = []
    for rollout in range(20):
        notices += notice_times(watch, 2048, 0.02, start=50.0 * rollout)
        watch.on_step()
    assert notices == [20]
