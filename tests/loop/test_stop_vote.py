"""Tests how a loop's early end is told from an error, and how long its vote waits."""

import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

from gossip.loop.stop_vote import StopSignals, is_closed_by_break, is_worth_waiting


def progress_bar(counts: Iterable[int]) -> Iterator[int]:
    with suppress(KeyError):
        for count in counts:  # noqa: UP028 - as in tqdm
            yield count


def breaks(counts: Callable[[], Any]) -> None:
    for _ in counts():
        break


def returns(counts: Callable[[], Any]) -> Any:
    for count in counts():
        return count
    return None


def fails(counts: Callable[[], Any]) -> None:
    for _ in counts():
        int("x")


def cleans_up(counts: Callable[[], Any]) -> None:
    with suppress(KeyboardInterrupt):
        for _ in counts():
            with suppress(KeyError):
                raise KeyboardInterrupt


def peeks(counts: Callable[[], Any]) -> None:
    next(counts())


@pytest.mark.parametrize("wrap", [iter, enumerate, progress_bar])
@pytest.mark.parametrize("loop", [breaks, returns, fails, cleans_up, peeks])
def test_only_break_and_return_count(loop: Any, wrap: Any) -> None:
    verdicts = []

    def counts() -> Iterator[int]:
        try:
            yield 0
        finally:
            verdicts.append(is_closed_by_break())

    with suppress(ValueError):
        loop(lambda: wrap(counts()))
    assert verdicts == [loop in (breaks, returns)]


def test_outvoted_member_waits_only_if_the_end_is_in_sight() -> None:
    assert is_worth_waiting(3_000, trained_s=3_600, gained=0.0, remaining=0.9)
    assert is_worth_waiting(100, trained_s=10, gained=0.2, remaining=0.7)
    assert not is_worth_waiting(100, trained_s=10, gained=0.01, remaining=0.9)


def test_ctrl_c_that_the_program_catches_is_noticed() -> None:
    original = signal.signal(signal.SIGINT, signal.default_int_handler)
    with closing(StopSignals()) as signals:
        signals.watch()
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
    assert signal.signal(signal.SIGINT, original) is signal.default_int_handler and signals.has_arrived
