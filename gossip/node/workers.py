"""A node's three worker threads: for training, for encoding and decoding messages, and for writing to disk.

The protocol engine requests work with `Effect` objects. Each effect is split into stages, and each stage runs on one
thread.

The trainer's thread owns the parameters. Between two steps it runs the jobs in its mailbox (a queue). It blocks on the
mailbox only while training is stopped or `train.steps_per_s` delays the next step. Exchange jobs can also run in the
middle of a long step. The compute kernels release the GIL, so encoding and networking run in parallel with training.
Stages that touch a user's tensors run on the thread of the user's training loop. The exchanges of a streamed model work
on copies, and go on once the loop has made them.

For a small model, an exchange needs little arithmetic, and most of its time goes into waking threads whose CPU caches
have gone cold. So the trainer's thread encodes and decodes such exchanges itself, and wakes the main loop only once for
all jobs between two steps. A user's loop does not step on that thread, so the main loop does their work itself if
the model's copy is free.
"""

import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, cast

from gossip.kernels.denormals import flush_denormals
from gossip.node.contention import Contention
from gossip.node.effect_stages import EffectStages, Later, Stage, is_effect_result
from gossip.node.trainer import NodeTrainer, WorkerThread
from gossip.platforms.limits import thread_time
from gossip.swarm.protocol.exchanging.pacing import initial_report_period
from gossip.swarm.protocol.interface import events as ev

SAVE_TIMEOUT_S = 10.0  # how long an exiting node waits for a checkpoint that is being written
SMALL_MODEL_MAX = 1 << 19  # exchanges of a model with more parameters are encoded and decoded on the codec thread
# An evaluation's measured duration is capped at this multiple of its CPU time. The wait until the next evaluation is
# ten times that duration, so without the cap, suspending the process during an evaluation would postpone the next
# evaluation for far too long.
WALL_TO_CPU_TIME_RATIO_MAX = 20.0

_Job = Callable[[], None]
_WORKER_THREADS = WorkerThread.TRAINER, WorkerThread.CODEC, WorkerThread.SAVER
_EXCHANGE_EFFECTS = ev.PickBlocks | ev.Respond | ev.Apply
_SHORT_EFFECTS = _EXCHANGE_EFFECTS | ev.SetProgress | ev.SetRateScale  # those that every report or exchange causes


class LiveWorkers:
    """Runs the engine's effects (training, exchanges, evaluations, checkpoints) on worker threads."""

    def __init__(
        self,
        trainer: NodeTrainer,
        work: EffectStages,
        every_steps: int,
        deliver: Callable[[ev.Input], None],
        wake: Callable[[], None] = lambda: None,
        step_s_min: float = 0.0,
        post_to_loop: Callable[[_Job], None] | None = None,
    ) -> None:
        """Start the threads.

        Args:
            trainer: Trains the model.
            work: Splits each effect into a chain of stages, each for one thread.
            every_steps: Steps between two exchanges, until the protocol has measured how long steps take.
            deliver: Queues a result for the main loop. It must be thread-safe.
            wake: Wakes the main loop after one result, or after several in quick succession. It must be thread-safe.
            step_s_min: The shortest time from one step to the next.
            post_to_loop: Runs a job on the thread of the user's training loop, with the trainer's lock held.
        """
        self.failure: BaseException | None = None  # a bug on a worker's thread: the main loop raises it
        self.is_still_saving = False  # set by `close` if it timed out waiting for a checkpoint
        self.has_diverged = False  # whether training has stopped because the loss was not finite
        self._trainer = trainer
        self._effect_stages = work
        self._deliver = deliver
        self._wake = wake
        self._is_wake_due = False  # whether the main loop has to be woken; only the trainer's thread uses this
        self._is_streamed = trainer.replica.store.is_streamed
        self._is_small_model = trainer.replica.store.exchanged <= SMALL_MODEL_MAX and not self._is_streamed
        self._may_work_on_main_thread = self._is_small_model and not trainer.exchange_cpu.is_store_thread_training
        self._unfinished_jobs: deque[None] = deque()  # an item for each job of the trainer's thread; thread-safe
        self._mailboxes: dict[WorkerThread, queue.SimpleQueue[_Job | None]] = {
            worker: queue.SimpleQueue() for worker in _WORKER_THREADS
        }
        self._post_to_loop = post_to_loop
        # The jobs in the trainer's mailbox that may also run within a step.
        self._exchange_jobs: deque[_RunOnceJob] = deque()
        trainer.period = initial_report_period(every_steps)
        trainer.serve_exchanges = self._serve_exchanges
        self._contention = Contention(is_streamed=self._is_streamed)
        self._is_stepping = False
        self._step_s_min = step_s_min
        self._next_step_at = 0.0
        self._threads = [
            threading.Thread(target=self._run, args=(worker,), name=worker.value, daemon=True)
            for worker in _WORKER_THREADS
        ]
        for thread in self._threads:
            thread.start()

    def submit(self, effect: ev.Effect) -> None:
        """Start the work that `effect` describes. Its result is passed to `deliver`."""
        if isinstance(effect, _SHORT_EFFECTS) and self._may_work_on_main_thread and self._try_now(effect):
            return
        if isinstance(effect, ev.StartTraining):
            self._post(WorkerThread.TRAINER, lambda: self._start(effect.ramp_steps))
        elif isinstance(effect, ev.StopTraining):
            self._post(WorkerThread.TRAINER, self._stop)
        elif isinstance(effect, ev.Evaluate):
            self._post_next_stage(
                [_with_duration(stage) for stage in self._effect_stages.chain(effect)], None, self._post
            )
        elif not isinstance(effect, _EXCHANGE_EFFECTS):
            self._post_next_stage(self._effect_stages.chain(effect), None, self._post)
        elif self._is_small_model:
            self._post_exchange(
                WorkerThread.TRAINER, partial(self._run_exchange_inline, self._effect_stages.chain(effect))
            )
        else:
            self._post_next_stage(
                [self._with_cpu_accounting(stage) for stage in self._effect_stages.chain(effect)],
                None,
                self._post_exchange,
            )

    def run_on_saver_thread(self, job: _Job) -> None:
        """Run a job on the thread that writes to the disk. It must not raise."""
        self._post(WorkerThread.SAVER, job)

    def close(self, timeout_s: float | None = None) -> bool:
        """Stop the threads once their queued jobs are done.

        Args:
            timeout_s: How long to wait for the current step; None waits indefinitely.

        Returns:
            True if training has stopped, so that the caller may use the trainer.
        """
        for mailbox in self._mailboxes.values():
            mailbox.put(None)
        self._trainer.wake()
        *compute_threads, saver = self._threads
        for thread in compute_threads:
            thread.join(timeout_s)
        saver.join(timeout_s and SAVE_TIMEOUT_S)  # waits indefinitely if `timeout_s` is None
        self.is_still_saving = saver.is_alive()
        return not any(thread.is_alive() for thread in compute_threads)

    def _run(self, worker: WorkerThread) -> None:
        """The body of each of the three threads."""
        try:
            if worker is WorkerThread.TRAINER:
                self._run_trainer()
            else:
                while (job := self._mailboxes[worker].get()) is not None:
                    job()
        except BaseException as error:  # re-raised by the main loop
            self._fail(error)

    def _run_on_user_thread(self, job: _Job) -> None:
        try:
            job()
        except Exception as error:  # KeyboardInterrupt is left to the user's code
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self.failure = error
        self._deliver_now(ev.Tick())

    # -- Chains --------------------------------------------------------------------------------------

    def _try_now(self, effect: ev.Effect) -> bool:
        """Do an effect's work on this thread, unless that would mean waiting or overtaking a job. Say if it is done."""
        lock = cast("threading.RLock", self._trainer.lock)  # that of a user's loop
        if self._unfinished_jobs or not lock.acquire(blocking=False):
            return False
        try:
            result = self._run_stages(self._effect_stages.chain(effect))
        finally:
            lock.release()
        if result is not None:
            self._deliver(result)  # the main loop reads its inbox before it sleeps
        return True

    def _post_next_stage(self, stages: list[Stage], value: Any, post: Callable[[WorkerThread, _Job], None]) -> None:
        """Post the next stage of a chain to its thread, or deliver the chain's result."""
        if is_effect_result(value):
            self._deliver_now(value)
        elif isinstance(value, Later):
            value.copied.add_done_callback(lambda _: self._post_next_stage(stages, value.value, post))
        elif stages:
            stage, *rest = stages
            post(stage.where, lambda: self._post_next_stage(rest, stage.work(value), post))

    def _deliver_now(self, event: ev.Input) -> None:
        self._deliver(event)
        self._wake()

    def _with_cpu_accounting(self, stage: Stage) -> Stage:
        """Wrap a stage so that its CPU time is added to the cost of exchanges."""

        def work(value: Any) -> Any:
            start_time = thread_time()
            try:
                return stage.work(value)
            finally:
                spent_s = thread_time() - start_time
                exchange_cpu = self._trainer.exchange_cpu
                if stage.where is WorkerThread.CODEC:
                    exchange_cpu.codec_s += spent_s
                else:
                    exchange_cpu.trainer_s += spent_s

        return Stage(stage.where, work)

    def _post(self, worker: WorkerThread, job: _Job) -> None:
        if worker is WorkerThread.LOOP:
            assert self._post_to_loop is not None, "only a user's loop has such stages"
            self._post_to_loop(partial(self._run_on_user_thread, job))
            return
        if worker is WorkerThread.TRAINER:
            self._unfinished_jobs.append(None)
        self._mailboxes[worker].put(job)
        if worker is WorkerThread.TRAINER:
            self._trainer.wake()

    def _post_exchange(self, worker: WorkerThread, job: _Job) -> None:
        """Post a job of an exchange. A job for the trainer runs from its mailbox, or earlier within a long step."""
        if worker is WorkerThread.TRAINER:
            job = _RunOnceJob(job)
            self._exchange_jobs.append(job)
        self._post(worker, job)

    def _serve_exchanges(self) -> None:
        """Do the waiting jobs of exchanges. The trainer calls this within a long step, on its own thread."""
        while self._exchange_jobs:
            self._exchange_jobs.popleft()()
        self._wake_if_due()

    # -- The trainer's thread ------------------------------------------------------------------------

    def _run_trainer(self) -> None:
        flush_denormals()
        mailbox = self._mailboxes[WorkerThread.TRAINER]
        trainer = self._trainer
        while True:
            wait_s = None
            if mailbox.empty():
                self._wake_if_due()
                if self._is_stepping:
                    wait_s = self._next_step_at - time.perf_counter()
                    if wait_s <= 0:
                        self._step()
                        continue
            elif self._is_streamed and self._is_stepping:  # its exchanges may keep the mailbox full
                trainer.wake()
                self._step()
                self._wake_if_due()
            try:
                job = mailbox.get(timeout=wait_s)
            except queue.Empty:
                continue
            # Only exchange jobs are known to be short, so wake the main loop before any other job.
            if not isinstance(job, _RunOnceJob):
                self._wake_if_due()
            if job is None:
                return
            with trainer.lock:
                job()
            self._unfinished_jobs.pop()
            while self._exchange_jobs and self._exchange_jobs[0].is_done:
                self._exchange_jobs.popleft()

    def _step(self) -> None:
        self._next_step_at = time.perf_counter() + self._step_s_min
        report = self._trainer.advance()
        if report is not None:
            cpu = self._trainer.exchange_cpu
            cpu.contention = self._contention.measure(cpu.total_s, time.perf_counter())
            if isinstance(report, ev.TrainingFailed):
                self._is_stepping = False
                self.has_diverged = True
            self._deliver_batched(report)

    def _run_exchange_inline(self, stages: list[Stage]) -> None:
        self._deliver_batched(self._run_stages(stages))

    def _run_stages(self, stages: list[Stage]) -> Any:
        """Run all stages of an exchange here, whichever thread they are assigned to, and return the result."""
        start_time = thread_time()
        value: Any = None
        for stage in stages:
            value = stage.work(value)
            if is_effect_result(value):
                break
        self._trainer.exchange_cpu.trainer_s += thread_time() - start_time
        return value

    def _deliver_batched(self, event: ev.Input) -> None:
        """Deliver a result, but delay waking the main loop while more exchange jobs are queued."""
        self._deliver(event)
        self._is_wake_due = True

    def _wake_if_due(self) -> None:
        if self._is_wake_due:
            self._is_wake_due = False
            self._wake()

    def _start(self, ramp_steps: int) -> None:
        self._trainer.begin(ramp_steps)
        self._is_stepping = True

    def _stop(self) -> None:
        self._is_stepping = False
        self._deliver_now(self._trainer.pause())  # the steps since the last report count too


def _with_duration(stage: Stage) -> Stage:
    """Wrap an evaluation stage so that its result includes its duration."""

    def work(value: Any) -> Any:
        start_time = time.perf_counter()
        cpu_start_time = thread_time()
        result = stage.work(value)
        seconds = min(time.perf_counter() - start_time, WALL_TO_CPU_TIME_RATIO_MAX * (thread_time() - cpu_start_time))
        return replace(result, seconds=seconds) if isinstance(result, ev.Evaluated) else result

    return Stage(stage.where, work)


class _RunOnceJob:
    """A job that is queued both in the trainer's mailbox and in `_exchange_jobs`. Only its first call runs it."""

    def __init__(self, job: _Job) -> None:
        self.is_done = False
        self._job = job

    def __call__(self) -> None:
        if not self.is_done:
            self.is_done = True
            self._job()
