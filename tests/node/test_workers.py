"""Tests for LiveWorkers: jobs run during training, failures reach the main thread, and `close` stops the threads.

In an exchange, `PickBlocks` makes the initiator encode an offer, `Respond` makes its peer average and encode an answer,
and `Apply` makes the initiator apply that answer.
"""

import queue
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.builtin.models.model import build_model
from gossip.builtin.spec import load
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import load_dataset
from gossip.kernels.denormals import IS_X86
from gossip.node.effect_stages import EffectStages
from gossip.node.workers import SMALL_MODEL_MAX, LiveWorkers
from gossip.swarm.mixing.replica import exchange
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Header, PayloadKind

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")
TIMEOUT_S = 30.0
PEER = b"p" * 32


def make_trainer(order_seed: int = 1) -> Trainer:
    dataset = load_dataset(EXPERIMENT.recipe)
    model = build_model(EXPERIMENT.layers, EXPERIMENT.recipe.mean, EXPERIMENT.recipe.std)
    shard = np.arange(500)
    return Trainer(EXPERIMENT.train, EXPERIMENT.seed, model, dataset, shard, order_seed=order_seed)


class FakeMainLoop:
    """Stands in for the main loop. It collects the workers' results only when they wake it."""

    def __init__(self, trainer: Trainer, every_steps: int = 2, step_s_min: float = 0.0) -> None:
        self.inbox: queue.SimpleQueue[ev.Input] = queue.SimpleQueue()
        self.wakes = 0
        self._delivered: queue.SimpleQueue[ev.Input] = queue.SimpleQueue()
        self._wake_mutex = threading.Lock()
        stages = EffectStages(trainer)
        self.workers = LiveWorkers(trainer, stages, every_steps, self._delivered.put, self._wake, step_s_min)

    def _wake(self) -> None:
        with self._wake_mutex:
            self.wakes += 1
            for event in drain(self._delivered):
                self.inbox.put(event)

    def wait_for(self, kind: type) -> Any:
        while True:
            event = self.inbox.get(timeout=TIMEOUT_S)
            if isinstance(event, kind):
                return event


@pytest.fixture(params=[SMALL_MODEL_MAX, 0], ids=["small model", "large model"])
def is_small(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Run the test with the model treated as small and as large, and return which applies."""
    monkeypatch.setattr("gossip.node.workers.SMALL_MODEL_MAX", request.param)
    return request.param > 0


def test_evaluation_reports_its_duration() -> None:
    """The protocol uses the duration to schedule evaluations."""
    loop = FakeMainLoop(make_trainer())
    start_time = time.perf_counter()
    loop.workers.submit(ev.Evaluate(full=False))
    assert 0 < loop.wait_for(ev.Evaluated).seconds <= time.perf_counter() - start_time
    loop.workers.close()


def test_step_rate_limit_does_not_delay_exchanges() -> None:
    trainer = make_trainer()
    loop = FakeMainLoop(trainer, every_steps=1, step_s_min=10 * TIMEOUT_S)
    loop.workers.submit(ev.StartTraining(ramp_steps=0))
    loop.wait_for(ev.StepsDone)
    for number in range(3):
        loop.workers.submit(ev.PickBlocks(exchange_id=number, fraction=0.1, skip_in_flight=False))
        assert loop.wait_for(ev.OfferReady).exchange_id == number
    assert loop.workers.close(TIMEOUT_S)
    assert trainer.steps == 1


def test_steps_are_reported_until_stop() -> None:
    trainer = make_trainer()
    loop = FakeMainLoop(trainer)
    loop.workers.submit(ev.StartTraining(ramp_steps=0))
    first, second = loop.wait_for(ev.StepsDone), loop.wait_for(ev.StepsDone)
    assert 0 < first.steps <= 2, "progress is reported every two steps, or after one slow step"
    assert 0 < second.steps - first.steps <= 2
    assert second.samples == second.steps * EXPERIMENT.train.batch
    assert first.step_s > 0
    loop.workers.submit(ev.StopTraining())
    loop.workers.close()
    steps = trainer.steps
    reports = [second, *(event for event in drain(loop.inbox) if isinstance(event, ev.StepsDone))]
    assert reports[-1].steps == steps, "stopping reports the remaining steps"


@pytest.mark.skipif(not IS_X86, reason="denormals are slow, and are flushed, only on x86")
def test_trainer_thread_flushes_denormals() -> None:
    """The momentum of dead units decays into denormal floats, which are slow on x86.

    With all parameters 0, the first layer's gradient is 0, so its momentum becomes 0 only if denormals are flushed.
    """
    trainer = make_trainer()
    trainer.x[:] = 0
    trainer.optimizer.arrays["momentum"][:] = 1e-40
    loop = FakeMainLoop(trainer)
    loop.workers.submit(ev.StartTraining(ramp_steps=0))
    loop.wait_for(ev.StepsDone)
    loop.workers.close()
    assert trainer.optimizer.arrays["momentum"][0] == 0


def test_jobs_run_while_training_continues() -> None:
    trainer = make_trainer()
    loop = FakeMainLoop(trainer)
    loop.workers.submit(ev.StartTraining(ramp_steps=0))
    loop.wait_for(ev.StepsDone)
    loop.workers.submit(ev.PickBlocks(exchange_id=7, fraction=0.25, skip_in_flight=False))
    assert loop.wait_for(ev.OfferReady).exchange_id == 7
    loop.workers.submit(ev.Evaluate(full=False))
    assert loop.wait_for(ev.Evaluated).samples == 1000
    steps = trainer.steps
    while loop.wait_for(ev.StepsDone).steps <= steps:  # reports of earlier steps may still wait in the inbox
        pass
    loop.workers.close()


def test_only_large_model_exchanges_use_codec_thread(is_small: bool) -> None:
    """For both sizes, the models are averaged, and a malformed offer is rejected before anything is mixed."""
    initiator, responder = make_trainer(order_seed=1), make_trainer(order_seed=2)
    for seed, trainer in enumerate((initiator, responder)):
        trainer.x += np.random.default_rng(seed).uniform(-0.01, 0.01, trainer.x.size)
    distance = np.linalg.norm(initiator.x - responder.x)
    initiator_loop, responder_loop = FakeMainLoop(initiator), FakeMainLoop(responder)
    initiator_loop.workers.submit(ev.PickBlocks(exchange_id=7, fraction=1.0, skip_in_flight=False))
    offer = initiator_loop.wait_for(ev.OfferReady).body
    header = Header(PayloadKind.OFFER, incarnation=0, number=7, step=5)
    responder_loop.workers.submit(ev.Respond(PEER, header, offer[:-1]))
    assert responder_loop.wait_for(ev.PayloadUnreadable).code == "DECODE_FAILED"
    responder_loop.workers.submit(ev.Respond(PEER, header, offer))
    initiator_loop.workers.submit(
        ev.Apply(
            PEER,
            Header(PayloadKind.ANSWER, incarnation=0, number=7, step=5),
            responder_loop.wait_for(ev.AnswerReady).body,
        )
    )
    assert initiator_loop.wait_for(ev.Mixed).exchange_id == 7
    for trainer, loop in ((initiator, initiator_loop), (responder, responder_loop)):
        loop.workers.close()
        assert trainer.exchange_cpu.trainer_s > 0
        assert (trainer.exchange_cpu.codec_s == 0) == is_small
    assert np.linalg.norm(initiator.x - responder.x) < distance / 2


def test_results_are_batched_into_one_wake_before_long_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """Waking the main loop costs about as much as a small exchange, so consecutive results share one wake-up.

    That wake-up must come before a slow job such as an evaluation, or the results would be delayed.
    """
    trainer = make_trainer()
    loop = FakeMainLoop(trainer)
    evaluation_gate = threading.Semaphore(0)
    evaluate = trainer.evaluate

    def long_evaluation(*, full: bool) -> Any:
        evaluation_gate.acquire(timeout=2 * TIMEOUT_S)
        return evaluate(full=full)

    monkeypatch.setattr(trainer, "evaluate", long_evaluation)
    offers = [ev.PickBlocks(exchange_id=number, fraction=0.25, skip_in_flight=False) for number in (7, 8, 9)]
    for effect in (ev.Evaluate(full=False), *offers, ev.Evaluate(full=False)):
        loop.workers.submit(effect)
    evaluation_gate.release()
    assert [loop.wait_for(ev.OfferReady).exchange_id for _ in offers] == [7, 8, 9]
    assert loop.wakes == 2, "for the first evaluation, and for the three offers"
    evaluation_gate.release()
    loop.workers.close()


@pytest.mark.usefixtures("is_small")
def test_exchange_does_not_wait_for_the_end_of_a_long_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 125 million parameters a step takes 0.2 s. Offer, answer and apply would each wait for one such step."""
    trainer = make_trainer()
    loop = FakeMainLoop(trainer)
    step_has_begun, job_submitted, step_may_end = threading.Event(), threading.Event(), threading.Event()

    def long_step() -> float:
        step_has_begun.set()
        job_submitted.wait(TIMEOUT_S)
        trainer.serve_exchanges()
        step_may_end.wait(TIMEOUT_S)
        return 1.0

    monkeypatch.setattr(trainer, "step", long_step)
    loop.workers.submit(ev.StartTraining(ramp_steps=0))
    step_has_begun.wait(TIMEOUT_S)
    loop.workers.submit(ev.PickBlocks(exchange_id=7, fraction=0.25, skip_in_flight=False))
    job_submitted.set()
    assert loop.wait_for(ev.OfferReady).exchange_id == 7
    step_may_end.set()
    loop.workers.submit(ev.StopTraining())
    loop.workers.submit(ev.PickBlocks(exchange_id=8, fraction=0.25, skip_in_flight=False))
    assert loop.wait_for(ev.OfferReady).exchange_id == 8
    loop.workers.close()
    assert trainer.replica.counts.offers == 2, "each job runs once, although it is in two queues"


def test_nan_loss_stops_training_and_is_reported() -> None:
    """A diverged model must not be offered to peers, served to newcomers or saved."""
    trainer = make_trainer()
    trainer.x[10] = np.nan
    loop = FakeMainLoop(trainer)
    loop.workers.submit(ev.StartTraining(ramp_steps=0))
    failure = loop.wait_for(ev.TrainingFailed)
    assert failure.step == 1
    assert failure.where == 'layer 1 "conv 6 5x5": its weights are not finite any more'
    assert loop.workers.has_diverged
    loop.workers.submit(ev.PickBlocks(exchange_id=1, fraction=1.0, skip_in_flight=False))
    assert loop.wait_for(ev.OfferReady).body is None
    loop.workers.submit(ev.ReadFragment(PEER, 0))
    assert loop.wait_for(ev.FragmentReady).body is None
    loop.workers.submit(ev.SaveCheckpoint({}))
    assert loop.wait_for(ev.CheckpointFailed).kind == "NOT_FINITE"
    assert not trainer.store.is_finite()
    loop.workers.close()
    assert trainer.steps == 1


def test_nan_does_not_spread_through_exchange() -> None:
    """A diverged node may still answer a pending offer. The answer must leave the peer's model unchanged."""
    healthy, broken = make_trainer(order_seed=1), make_trainer(order_seed=2)
    for _ in range(5):
        healthy.step()
    broken.x[: broken.model.dim] = np.nan
    before = healthy.x.copy()
    result = exchange(healthy.replica, broken.replica, 1.0)
    assert result is not None and result.responder.failed == result.responder.blocks
    assert (healthy.x == before).all()


def test_worker_exception_reaches_main_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker thread stores its exception and wakes the main loop."""
    trainer = make_trainer()

    def broken() -> float:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(trainer, "step", broken)
    loop = FakeMainLoop(trainer)
    loop.workers.submit(ev.StartTraining(ramp_steps=0))
    loop.wait_for(ev.Tick)
    assert isinstance(loop.workers.failure, ZeroDivisionError)
    loop.workers.close()


def test_two_nodes_on_one_shard_see_it_in_different_orders() -> None:
    """The nodes start from the same model, so identical batches would make their exchanges useless."""
    trainer_a, trainer_b = make_trainer(order_seed=1), make_trainer(order_seed=2)
    assert (trainer_a.x == trainer_b.x).all()
    batches = [[tuple(trainer.batches.sampler.next_batch()) for _ in range(3)] for trainer in (trainer_a, trainer_b)]
    assert batches[0] != batches[1]
    same_seed_trainer = make_trainer(order_seed=1)
    assert [tuple(same_seed_trainer.batches.sampler.next_batch()) for _ in range(3)] == batches[0]


def drain(inbox: queue.SimpleQueue[ev.Input]) -> list[ev.Input]:
    events = []
    while not inbox.empty():
        events.append(inbox.get())
    return events
