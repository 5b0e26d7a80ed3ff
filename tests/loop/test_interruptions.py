"""Ctrl-C during a job on the user's thread reaches the user, and the job is not lost: the loop may go on."""

from __future__ import annotations

import queue
import signal
from collections.abc import Iterator

import numpy as np
import pytest

from gossip.live.workers import LiveWorkers
from gossip.loop.trainer import LoopTrainer
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import Header, PayloadKind
from gossip.training.effect_stages import EffectStages
from tests.loop.numbers import Weights, model


@pytest.fixture(autouse=True)
def ctrl_c_raises() -> Iterator[None]:
    """A process that was started in the background ignores it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(("presses", "expected"), [(1, "begun done next"), (2, "begun begun done next")])
def test_ctrl_c_waits_for_the_end_of_a_job_unless_it_is_pressed_twice(presses: int, expected: str) -> None:
    sync, seen = LoopTrainer(model(Weights()), seed=1).sync, []

    def job() -> None:
        seen.append("begun")
        for _ in range(presses if len(seen) == 1 else 0):
            signal.raise_signal(signal.SIGINT)
        seen.append("done")

    sync.post(job)
    sync.post(lambda: seen.append("next"))
    with pytest.raises(KeyboardInterrupt):
        sync.do_jobs()
    assert "next" not in seen and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    sync.do_jobs()
    assert seen == expected.split()


def test_an_interrupted_comparison_of_donors_is_made_again() -> None:
    """A member that is far behind makes no steps until it has the result."""
    weights, errors = Weights(start=1.0), [KeyboardInterrupt()]

    def loss() -> float:
        if errors:
            raise errors.pop()
        return 1.0

    loop, told = LoopTrainer(model(weights, loss=loss), seed=1), queue.SimpleQueue[ev.Input]()
    workers = LiveWorkers(loop, EffectStages(loop), 1, told.put, post_to_loop=loop.sync.post)
    workers.submit(ev.CompareDonors((b"donor",)))
    with pytest.raises(KeyboardInterrupt):
        loop.sync.do_jobs()
    loop.sync.do_jobs()
    workers.close(1.0)
    assert isinstance(told.get_nowait(), ev.DonorsCompared) and np.all(weights.w == 1.0)


@pytest.mark.parametrize("method", ["offered", "_apply_blocks"])
def test_an_interrupted_answer_ends_its_exchange(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some of it may have been applied, so it counts as lost. Its slot and its blocks are free again."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    loop, other = (LoopTrainer(model(Weights(start=start)), seed=1) for start in (1.0, 1.001))
    own, peer = loop.replica, other.replica
    answer, _ = peer.respond(peer.decode_offer(own.encode_offer(own.offer(7, 1.0)).body))
    effect = ev.Apply(b"peer", Header(PayloadKind.ANSWER, 0, 7, 0), peer.encode_answer(answer).body)
    decode, mix = EffectStages(loop).chain(effect)
    decoded, told = decode.work(None), []
    loop.sync.post(lambda: told.append(mix.work(decoded)))
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(own, method, interrupt)
        loop.sync.do_jobs()
    loop.sync.do_jobs()
    assert told == [ev.Mixed(7, blocks=3, failed=3)] and not own.in_flight.any()
