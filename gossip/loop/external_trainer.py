"""The user's training loop, as the trainer of a node: the user makes the steps, and a thread beside the loop exchanges.

x is a copy of the model (mirror.py). The user's thread never waits for exchanges: after some of its steps it spends a
small share of the loop's time on bringing model and copy together.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import numpy as np

from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.kernels.optimizer import SEGMENT, TRAINED
from gossip.loop.frozen_part import FrozenPart
from gossip.loop.mirror import Mirror, Numbers, Vector
from gossip.loop.short_steps import ShortSteps
from gossip.mixing.config import EXTERNAL_TRAINER, PolicyConfig
from gossip.mixing.frozen import Frozen
from gossip.mixing.replica import Replica
from gossip.mixing.second_moments import SecondMoments
from gossip.models.interface import Evaluation
from gossip.protocol.exchanging.pacing import LONG_STEP_S, REPORT_S
from gossip.protocol.interface import events as ev
from gossip.training.interface import ExchangeCpu, TrainerState, steps_done

PAUSE_POLL_S = 0.2  # how often a waiting loop checks whether the run is over
COPY_SHARE = 0.02  # of the loop's time that copying may take
# The same where data are non-IID, or the learning rate is scaled: then exchanges are as frequent as the pace asks for.
COPY_SHARE_DENSE = 0.15
COPY_AT_ONCE = 0.25  # of an ordinary step: copying never makes a step longer than that, but by one piece
PAUSE_TIMES = 5.0  # copying that takes so many times as long as usual was interrupted
SQUARES_EVERY = 6  # copies of the model to one of Adam's second moments, which change slowly
ALONE_EVERY_S = 0.5  # between two copies while nobody is there to exchange with
LAST_COPY_S = 5.0  # how long the final averaging may wait for the step that is under way, and a complete copy after it


@dataclass(frozen=True, slots=True, kw_only=True)
class UserModel:
    """What members exchange.

    names: of the model's parts with their shapes, such as "conv.weight 32x3x3x3"; all members have the same. numbers:
    the parameters. momentum: of an optimizer whose momentum may be averaged, as long as the trained part, which comes
    first; with its coefficient. second_moments: Adam's, likewise; whoever changes them keeps them within the bound of
    mixing/second_moments.py. running_variances: of each batch normalisation, where `numbers` has its running means,
    and their variances. loss: the model's on samples that it does not train on, as the model is now.
    shortens_steps: the loop multiplies its learning rate by `step_share`, and all its steps are in proportion to that.
    has_other_changes: whether anything but such steps has changed the parameters since the last call.
    shared_buffers: where `numbers` has other values that no optimizer steps. remade: this model as a swarm with these
    names exchanges it, with this mask of `frozen`; None where it differs in more than what is frozen.
    """

    names: tuple[str, ...]
    numbers: Numbers
    momentum: Numbers | None = None
    momentum_coefficient: float = 0.0
    second_moments: Numbers | None = None
    running_variances: Sequence[tuple[slice, slice]] = ()
    loss: Callable[[], float] | None = None
    shortens_steps: bool = False
    has_other_changes: Callable[[], bool] = lambda: False
    shared_buffers: Sequence[slice] = ()
    frozen: FrozenPart = field(default_factory=FrozenPart)
    remade: Callable[[tuple[str, ...], int], UserModel | None] = lambda names, unfrozen: None


class OwnMoments:
    """The optimizer is the user's. Its moments stay where they are, but for those that exchanges may average."""

    def __init__(self, momentum: Vector | None, squares: Vector | None = None) -> None:
        self.updates, self.momentum = 0, momentum
        self.second_moments = None if squares is None else SecondMoments(squares)
        self.has_second_moments = squares is not None
        self.arrays: dict[str, Vector] = {} if momentum is None else {"momentum": momentum}

    def on_foreign_x(self) -> None:
        """The user's optimizer goes on with what it has."""


class ExternalTrainer:
    """Counts the user's steps, and keeps model and x together. For the node it is a trainer: training/interface.py."""

    def __init__(self, model: UserModel, seed: int, steps: int = 0, policy: PolicyConfig = EXTERNAL_TRAINER) -> None:
        """steps: that the user has made before, as this member."""
        size = -(-model.numbers.size // BLOCK) * BLOCK
        statistics = [span for both in model.running_variances for span in both]
        self.short_steps = ShortSteps(statistics, lambda: self.steps, model.shared_buffers)
        self._model, self._mirror = model, Mirror(model.numbers, size, self.short_steps)
        self._momentum = None if model.momentum is None else Mirror(model.momentum, size)
        self._squares = None if model.second_moments is None else Mirror(model.second_moments, size)
        momentum, squares = (None if each is None else each.copy for each in (self._momentum, self._squares))
        self.x, self.frozen = self._mirror.copy, model.frozen
        everything = Frozen(np.array([(0, model.numbers.size, TRAINED)], SEGMENT), model.numbers.size)
        self.replica = Replica(
            self.x,
            OwnMoments(momentum, squares),
            everything,
            seed=seed,
            shares_momentum=momentum is not None,
            running_variances=model.running_variances,
            has_own_data=True,
            config=policy,
        )
        self.policy = self.replica.policy  # it has no common samples to try updates on, so it only cuts long ones
        self.short_steps.policy = self.policy
        self._progress = 0.0, 0.0, steps  # of the run as last told, what it grows by with each step, and our steps then
        self.lock = threading.Lock()  # of x
        self._caught_up = threading.Condition(self.lock)  # see `pause`
        self._is_awaited = self._has_left = self._has_lost_member = False
        self.news = threading.Event()  # steps were made and x is fresh, or a job waits
        # Set while the node trains. The user's steps wait for it while the swarm's owner has paused the run, and while
        # the swarm's model is being loaded over one that had fallen far behind.
        self.may_step = threading.Event()
        self.is_over: Callable[[], bool] = lambda: False
        self.is_alone = True
        self.scales_rate = False  # the swarm's learning rate grows with its members
        self.period = 1  # steps between two copies, as the node's pace asks
        self.exchange_cpu = ExchangeCpu()
        self.meanwhile: Callable[[], None] = lambda: None  # never called: the user's steps are on another thread
        self.steps = steps
        self.fresh_at = steps  # steps when x was last brought up to date
        self._oldest_at = self._begun_at = steps  # steps when its oldest piece was; when the copy under way began
        self._rounds = 0  # complete copies so far
        self._has_new_squares = False  # in the copy, since the blocks were last weighed by them
        self._unfinished: list[Mirror] = []  # of the copy that is under way
        self._counted, self._counting = steps, threading.Condition()  # steps that are in the swarm's progress
        self.loss, self.accuracy = 0.0, -1.0  # as the user told them last
        self.longest_gap_s = 0.0
        self.batch, self.learning_rate, self.rate_scale = (
            1,
            0.0,
            1.0,
        )  # the user's own: what the core sets here changes nothing
        self._is_received = False  # x is the swarm's: it replaces the model
        self._stepped_at = self._fresh_at_s = time.monotonic()
        self.step_s = self._copy_s = 0.0  # an ordinary step, and ordinary copying after one, smoothed
        self._credit_s = 0.0  # what copying may take now
        # Of the last report: steps that it told of, steps when the x that it told of was fresh, and when it was.
        self._steps_told, self._fresh_told, self._told_at = steps, steps, self._stepped_at
        self._tell_at = math.inf  # steps at which to report at once, because the end of the run is near

    # -- The user's thread ---------------------------------------------------------------------------

    def on_step(self) -> None:
        """The optimizer has made a step. Waits while the run is paused; else it takes a small share of a step."""
        self.give_last_copy()
        while not self.may_step.is_set() and not self.is_over():
            self.may_step.wait(PAUSE_POLL_S)
            self._stepped_at = time.monotonic()
        self.count()
        if self._is_due() and self.lock.acquire(blocking=False):
            try:
                if self.may_step.is_set():  # else the final averaging has begun: x stays what it is there
                    self._copy_some()
            finally:
                self.lock.release()
        if self.has_long_steps:
            self.news.set()

    def give_last_copy(self) -> None:
        """Bring model and x together if `pause` waits for that."""
        if self._is_awaited:
            with self.lock:
                if self._is_awaited:
                    self.refresh()
                    self.may_step.clear()

    def may_go_on(self, patience_s: float) -> bool:
        """Wait while the run is paused. False where it is over, or paused for longer."""
        deadline = time.monotonic() + patience_s
        while not self.may_step.is_set() and not self.is_over() and (left_s := deadline - time.monotonic()) > 0:
            self.may_step.wait(min(left_s, PAUSE_POLL_S))
        return self.may_step.is_set()

    def leave(self, is_sound: bool) -> None:
        """The user makes no more steps. is_sound: the model is as the last one left it, and others may have it."""
        with self.lock:
            self._has_left = True
            if is_sound and self.may_step.is_set():
                with suppress(SpecError):  # other tensors than before: whoever ends the loop is told by the next copy
                    self.refresh()
            self._end_wait()

    def _end_wait(self) -> None:
        self._is_awaited = False
        self._caught_up.notify()

    def count(self) -> None:
        """A step was made."""
        now = time.monotonic()
        gap, self._stepped_at = now - self._stepped_at, now
        self.steps += 1
        self.longest_gap_s = max(self.longest_gap_s, gap)
        self.step_s += (gap - self.step_s) * (0.1 if self.step_s else 1.0)
        share = COPY_SHARE_DENSE if self.policy.seems_non_iid or self.scales_rate else COPY_SHARE
        self._credit_s = min(self._credit_s + share * gap, COPY_AT_ONCE * self.step_s)
        if self.steps >= self._tell_at:
            self.news.set()

    def wait_until_counted(self, patience_s: float) -> None:
        """Wait until the swarm's progress, as this member knows it, has the last step in it."""
        with self._counting:
            self._counting.wait_for(lambda: self._counted >= self.steps, patience_s)

    def refresh(self) -> None:
        """Bring model and x together, now. Call it with the lock held."""
        if self._is_received:
            self._is_received = False
            self.take_mean()
            return
        self._notice_other_changes()
        for mirror in self._mirrors:
            mirror.refresh()
        self._has_new_squares, self._begun_at = True, self.steps
        self._is_fresh()
        if self._is_awaited:
            self._end_wait()

    def take_mean(self) -> None:
        """Give the model what x is: the swarm's model, or at the end the members' mean. Call it with the lock held."""
        self.replica.mixer.variances.clip(self.x)
        self.policy.end_corrections()
        self.short_steps.on_copied()
        for mirror in self._mirrors:
            if mirror is not self._squares:  # nobody gives them away: they are our own
                mirror.give()

    @property
    def every(self) -> int:
        """Steps between two copies. The node's pace does not know yet how long the first steps take."""
        return min(self.period, max(1, math.ceil(REPORT_S / self.step_s))) if self.step_s else self.period

    @property
    def has_long_steps(self) -> bool:
        """Whether each single step is news for the swarm."""
        return self.step_s >= LONG_STEP_S

    @property
    def is_finite(self) -> bool:
        """Whether all numbers of the model were when they were last copied."""
        return self._mirror.is_finite

    @property
    def has_momentum(self) -> bool:
        """Whether exchanges may average the optimizer's momentum."""
        return self._momentum is not None

    @property
    def _mirrors(self) -> tuple[Mirror, ...]:
        return tuple(each for each in (self._mirror, self._momentum, self._squares) if each is not None)

    def _is_due(self) -> bool:
        if self._is_received:
            return True
        if self._credit_s <= 0.0 or self.steps < self.fresh_at + self.every:
            return False
        return not self.is_alone or self._stepped_at >= self._fresh_at_s + ALONE_EVERY_S

    def _copy_some(self) -> None:
        if self._is_received:
            self.refresh()
            return
        began = time.monotonic()
        self._notice_other_changes()
        ends = began + self._credit_s
        if not self._unfinished:
            self._begun_at = self.steps
            is_squares_turn = self._rounds % SQUARES_EVERY == 0
            self._unfinished = [each for each in self._mirrors if each is not self._squares or is_squares_turn]
        while self._unfinished and self._unfinished[-1].turn(lambda: time.monotonic() < ends):
            self._has_new_squares |= self._unfinished.pop() is self._squares  # the model comes last, as the freshest
        self._pay(time.monotonic() - began)
        if not self._unfinished:
            self._is_fresh()

    def _notice_other_changes(self) -> None:
        if self._model.has_other_changes():
            self.short_steps.suspend()

    def _pay(self, took_s: float) -> None:
        """Take what copying took from its credit, but for a pause that something else has caused.

        With PyTorch loaded, Python's garbage collector may take half a second. Paid for in full, that would end
        exchanges for many seconds.
        """
        took_s = min(took_s, PAUSE_TIMES * self._copy_s) if self._copy_s else took_s
        self._copy_s += 0.1 * (took_s - self._copy_s) if self._copy_s else took_s
        self._credit_s -= took_s

    def _is_fresh(self) -> None:
        self._rounds += 1
        progress, per_step, steps = self._progress
        can_anneal = self._model.shortens_steps and not self.is_alone
        self.short_steps.on_copied(progress + per_step * (self.steps - steps) if can_anneal else 0.0)
        self._unfinished = []
        self.fresh_at, self._oldest_at, self._fresh_at_s = self.steps, self._begun_at, time.monotonic()
        self.news.set()

    @contextmanager
    def shows(self, made_of: Callable[[Vector], Vector]) -> Iterator[None]:
        """The model holds what is made of its own numbers, until the end of the `with` block."""
        with self.lock:
            own = self._own_numbers()
        self._write(made_of(own))
        try:
            yield
        except GeneratorExit:  # forgotten, not left: the user has put something else into the model
            return
        except BaseException:
            self._write(own)
            raise
        self._write(own)

    # -- The node's threads --------------------------------------------------------------------------

    def on_counted(self, steps: int) -> None:
        """So many of this member's steps are in the swarm's progress."""
        if steps != self._counted:
            with self._counting:
                self._counted = steps
                self._counting.notify()

    @property
    def are_data_alike(self) -> bool:
        """The data are the user's: only exchanges tell."""
        return self.policy.seems_iid

    @property
    def samples(self) -> int:
        """A swarm of such loops counts steps, whatever is in their batches."""
        return self.steps

    def begin(self, ramp_steps: int) -> None:
        """The user steps from now on. ramp_steps: 0 unless the state came from others: then it replaces the model."""
        self.replica.end_loading(is_whole=True)
        self.policy.on_new_state()
        self._is_received |= ramp_steps > 0
        self.may_step.set()

    def advance(self) -> ev.StepsDone | None:
        """Wait for the user's next steps, or for `wake`. The clock of the swarm wants a report every REPORT_S."""
        self.news.wait(REPORT_S)
        self.news.clear()
        is_due = self.has_long_steps or self.steps >= self._tell_at or time.monotonic() > self._told_at + REPORT_S
        if self.fresh_at > self._fresh_told or (self.steps > self._steps_told and is_due):
            self._fresh_told = self.fresh_at
            self._weigh_blocks()
            has_lost_peer, self._has_lost_member = self._has_lost_member or self.is_alone, False
            can_correct = self._model.shortens_steps and not self.is_alone and not self.short_steps.is_suspended
            self.policy.on_steps(self.fresh_at, can_correct=can_correct, has_lost_peer=has_lost_peer)
            return self._report()
        return None

    def _weigh_blocks(self) -> None:
        """Without the lock: the user's thread would have to skip a copy, and a mix of two copies does as well."""
        if self._has_new_squares and self._squares is not None:
            self._has_new_squares = False
            self.policy.on_second_moments(self._squares.copy)

    def on_member_gone(self) -> None:
        """The others' control variates no longer add up to zero, so everybody begins theirs anew."""
        self._has_lost_member = True

    def pause(self) -> ev.StepsDone:
        """The user's next step waits. Called with the lock held, which the user's thread has meanwhile.

        The final averaging begins with x. As an ordinary copy leaves it, some pieces are many steps older than others:
        three members whose exact mean had 84 % accuracy ended at 51 to 64.
        """
        if self.steps > self._oldest_at and self.may_step.is_set() and not self._has_left:
            self._is_awaited = True
            patience_s = min(LAST_COPY_S, REPORT_S + 2 * self.step_s)
            self._caught_up.wait_for(lambda: not self._is_awaited, patience_s)
            self._is_awaited = False
        self.may_step.clear()
        self.policy.on_pause()
        return self._report()

    def wake(self) -> None:
        self.news.set()

    def _report(self) -> ev.StepsDone:
        """A step takes all the time until the next one: what of it is computing, only the user knows."""
        now, steps = time.monotonic(), self.steps
        step_s = (now - self._told_at) / max(1, steps - self._steps_told)
        self._steps_told, self._told_at, self._tell_at = steps, now, math.inf
        return steps_done(self, self.loss, step_s, step_s)

    def take_shared(self, parcel: bytes) -> None:
        """Nothing: the user's loop has its own samples."""

    def show_work(self, number: int) -> str:
        """Nothing: only the user's loop knows its samples, and its steps."""
        return "OWN_LOOP"

    def evaluate(self, *, full: bool) -> Evaluation:
        """What the user has told last."""
        return Evaluation(self.loss, self.accuracy, np.zeros(0, np.uint16))

    def state(self, into: TrainerState | None = None) -> TrainerState:
        """Nothing: the user saves the model."""
        return TrainerState({}, {"steps": self.steps})

    def state_in_place(self) -> TrainerState:
        return self.state()

    def set_progress(self, progress: float, per_step: float) -> None:
        """Only reported steps end the run. So report halfway to its end, which makes the next estimate a better one.

        The user's schedule asks for the progress itself: `Swarm.progress`.
        """
        self._progress = progress, per_step, self._steps_told
        self._tell_at = self._steps_told + (1.0 - progress) / per_step / 2 if per_step > 0 else math.inf

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Judge donors by the user's loss; without one, only a donor's invalid numbers are noticed.

        The user's thread waits meanwhile, and gets the swarm's model afterwards, or its own back.
        """
        if self._model.loss is None:
            spare, self._is_received = self._mirror.spare, True  # the model gets whatever x is in the end
            return self.replica.compare_donors(donors, _finite_loss, lambda: self.x, spare)
        own = self._own_numbers()
        try:
            return self.replica.compare_donors(donors, self._loss_of, lambda: own, np.empty_like(own))
        finally:
            self._write(own)

    def _own_numbers(self) -> Vector:
        """The user's numbers, as they are now. Call it with the lock held."""
        self._mirror.break_off()
        own = np.zeros_like(self.x)
        for number, piece in enumerate(self._model.numbers.pieces):
            self._model.numbers.begin(number, own[piece])
            self._model.numbers.end(number, own[piece], np.empty_like(own[piece]))
        return own

    def _loss_of(self, x: Vector) -> float:
        assert self._model.loss is not None
        self._write(x)
        return _finite_loss(x) + float(self._model.loss())

    def _write(self, x: Vector) -> None:
        for number, piece in enumerate(self._model.numbers.pieces):
            self._model.numbers.write(number, x[piece], np.empty_like(x[piece]))


def _finite_loss(x: Vector) -> float:
    """0, or infinity where a number is not finite."""
    with np.errstate(over="ignore", invalid="ignore"):
        return 0.0 if math.isfinite(float(np.dot(x, x))) else math.inf


def first_difference(ours: Sequence[str], theirs: Sequence[str]) -> str:
    """Where two models differ, in words; "" where they do not."""
    for own, other in zip(ours, theirs, strict=False):
        if own != other:
            return f"ours has {own}, the swarm's {other}"
    if len(ours) != len(theirs):
        longer, whose = (ours, "ours") if len(ours) > len(theirs) else (theirs, "the swarm's")
        return f"only {whose} has {longer[min(len(ours), len(theirs))]}"
    return ""
