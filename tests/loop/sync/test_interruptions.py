"""Tests Ctrl-C during a job, a function that background threads queue for the training loop's thread.

The KeyboardInterrupt must reach the user. The job must not be lost, because the user may continue training.
"""

import queue
import signal
from collections.abc import Iterator

import numpy as np
import pytest

from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.node.effect_stages import EffectStages
from gossip.node.workers import LiveWorkers
from gossip.swarm.protocol.interface import events as ev
from tests.loop.numbers import Weights, model


@pytest.fixture(autouse=True)
def ctrl_c_raises() -> Iterator[None]:
    """Restore the default SIGINT handler, because a process started in the background ignores the signal."""
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous_handler)


@pytest.mark.parametrize(("presses", "expected"), [(1, "begun done next"), (2, "begun begun done next")])
def test_ctrl_c_is_deferred_until_job_ends_unless_pressed_twice(presses: int, expected: str) -> None:
    sync = LoopAsTrainer(model(Weights()), seed=1).sync
    calls = []

    def job() -> None:
        calls.append("begun")
        for _ in range(presses if len(calls) == 1 else 0):
            signal.raise_signal(signal.SIGINT)
        calls.append("done")

    sync.post(job)
    sync.post(lambda: calls.append("next"))
    with pytest.raises(KeyboardInterrupt):
        sync.do_jobs()
    assert "next" not in calls and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    sync.do_jobs()
    assert calls == expected.split()


def test_interrupted_donor_comparison_is_retried() -> None:
    """A member that has fallen behind downloads and compares the models of several peers, its donors.

    It makes no steps until the comparison has finished, so losing this job would block it forever.
    """
    weights = Weights(start=1.0)
    errors = [KeyboardInterrupt()]

    def loss() -> float:
        if errors:
            raise errors.pop()
        return 1.0

    loop = LoopAsTrainer(model(weights, loss=loss), seed=1)
    results = queue.SimpleQueue[ev.Input]()
    workers = LiveWorkers(loop, EffectStages(loop), 1, results.put, post_to_loop=loop.sync.post)
    workers.submit(ev.CompareDonors((b"donor",)))
    with pytest.raises(KeyboardInterrupt):
        loop.sync.do_jobs()
    loop.sync.do_jobs()
    workers.close(1.0)
    assert isinstance(results.get_nowait(), ev.DonorsCompared) and np.all(weights.w == 1.0)
