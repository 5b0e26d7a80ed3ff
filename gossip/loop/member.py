"""The object that a user's training loop works with: a model among its peers, whatever trains it."""

from __future__ import annotations

import os
import secrets
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import TracebackType
from typing import Any

from gossip.errors import GossipError, NetworkError, SpecError
from gossip.loop.external_trainer import ExternalTrainer, UserModel
from gossip.loop.node import BackgroundNode, LoopOptions
from gossip.loop.resuming import member_before
from gossip.loop.saved_member import SavedMember
from gossip.mixing import mixer
from gossip.spec.experiment import from_table

STATE_WITHIN_S = 600.0  # for the swarm's model to arrive
SETTLE_S = 60.0  # for the final averaging
MEAN_WITHIN_S = 30.0  # for others' models to arrive
LAST_COUNT_S = 1.0  # for the last steps to be counted
COUNT_SHARE = 0.04  # of a long step, that the loop may wait until it is counted
LOSS_EVERY_S = 1.0  # reading a loss may wait for a graphics card
ASKED_MAX = 1_000  # times that a loop may ask whether the run is over without a step in between


class LoopMember:
    """A member from the moment it is made, when the model has the swarm's parameters, to the end of `with`.

    The model stays its owner's: it can be evaluated and saved at any time.
    """

    def __init__(
        self,
        model: UserModel,
        options: LoopOptions,
        steps: int,
        name: str,
        before: SavedMember | None = None,
        scaling: str = "none",
    ) -> None:
        """steps, name, scaling: of a new swarm. before: as which this very model has left a swarm. Raises GossipError.

        Where the run's folder is that of an unfinished run, the member of that run comes back.
        """
        if scaling not in ("none", "members"):
            raise SpecError(f'scaling={scaling!r}: expected "members" or "none"')
        if not options.ticket and options.past is None and not (isinstance(steps, int) and steps > 0):
            raise SpecError(
                "steps: expected the number of optimizer steps that all members make together, such as steps=100_000"
            )
        told = {
            "name": name,
            "model": {"torch": list(model.names)},
            "train": {"samples": max(1, steps), "batch": 1, "momentum": model.momentum_coefficient, "scaling": scaling},
            "node": {"listen": options.listen, "advertise": options.advertise, "upload": options.upload},
        }
        mixer.warm_up()
        experiment, lock = from_table(told), None
        if options.past is None and (found := member_before(options, experiment)) is not None:
            past, lock = found
            if before is not None and before.node_key == past.node_key:
                past = before  # with the notes that belong to the model as it is
            options = replace(options, past=past)
        self._loop = ExternalTrainer(model, secrets.randbits(63), steps=options.past.steps if options.past else 0)
        self._loop.policy.restore(options.past.policy if options.past else {})
        self._node = BackgroundNode(self._loop, experiment, options, lock)
        self.left_as: SavedMember | None = None  # who comes back if this model joins again; None after the run's end
        self._next_loss_at = 0.0
        self._process = os.getpid()
        self._asked = 0
        deadline = time.monotonic() + STATE_WITHIN_S
        try:
            while not self._loop.may_step.wait(0.1) and not self._node.has_ended.is_set():
                if time.monotonic() > deadline:
                    raise NetworkError(f"the swarm's model has not come within {STATE_WITHIN_S:.0f} s")
            self._raise_failure()
            self._node.refresh()  # a schedule asks for the progress before the first step
            if scaling == "members" and not self.scales_rate:
                warnings.warn('scaling="members" has no effect: this swarm was begun without it', stacklevel=4)
        except BaseException:  # Ctrl-C too: nobody holds the member that would end it
            self._node.stop("it could not join")
            raise
        with self._loop.lock:
            self._loop.refresh()

    @property
    def ticket(self) -> str:
        """What others join with; keep it like a password."""
        return self._node.ticket

    @property
    def progress(self) -> float:
        """Of the whole swarm in its run, 0 to 1, for a schedule: latecomers get the same learning rate."""
        return self._node.progress

    @property
    def total_steps(self) -> int:
        """Steps of all members together after which the run is over."""
        return self._node.total_steps

    @property
    def members(self) -> int:
        """How many train now, this one included."""
        return len(self._node.members)

    @property
    def rate_scale(self) -> float:
        """How many times one member's learning rate the swarm can use now: 1 alone, more the better it mixes."""
        return self._node.rate_scale

    @property
    def scales_rate(self) -> bool:
        """Whether the swarm was begun with scaling="members": its members apply `rate_scale`, and exchange for it."""
        return self._loop.scales_rate

    @property
    def step_share(self) -> float:
        """The factor on the next step's learning rate: other than 1 while drift is corrected (short_steps.py)."""
        steps = self._loop.short_steps
        return steps.share * steps.annealing * (1.0 if self.scales_rate else steps.rate)

    @property
    def is_non_iid(self) -> bool:
        """Whether exchanges have shown that the members' data are non-IID."""
        return self._loop.policy.is_non_iid

    @property
    def is_over(self) -> bool:
        """Whether the swarm has made its steps, or its owner has ended it.

        Raises GossipError where the node failed, and where the loop asks and asks but never makes a step.
        """
        self._raise_failure()
        self._asked += 1
        if self._asked > ASKED_MAX:
            raise GossipError(
                f"the loop has asked {ASKED_MAX:,} times whether the run is over, and has made no step: is this "
                "member's part of the data smaller than a batch?"
            )
        return self._node.is_over or self._node.has_ended.is_set()

    def step(self) -> None:
        """The optimizer has made a step. Waits only while the swarm's owner has paused the run.

        Raises GossipError where the model holds invalid numbers: it leaves the swarm, and takes nothing along.
        """
        if os.getpid() != self._process:
            raise GossipError(
                "this process is a fork of the one that joined the swarm; join in the process that trains"
            )
        self._asked = 0
        if self._node.is_over:
            self._loop.give_last_copy()
        else:
            self._loop.on_step()
            self._let_count()
            self._check()

    # -- For a loop in several processes, see torch/ranks.py --------------------------------------------

    def count(self) -> None:
        """A step was made; `catch_up` will tell the swarm of its outcome."""
        self._asked = 0
        self._loop.count()

    def catch_up(self, patience_s: float) -> None:
        """Bring the model and the swarm together, now, unless the run is over, or paused for longer than patience_s.

        Raises GossipError as `step` does.
        """
        if not self._node.is_over and self._loop.may_go_on(patience_s):
            with self._loop.lock:
                self._loop.refresh()
            self._let_count()
            self._check()

    @property
    def is_paused(self) -> bool:
        return not (self._loop.may_step.is_set() or self._node.is_over or self._node.has_ended.is_set())

    @property
    def every(self) -> int:
        """Steps after which the swarm would like to see the model again."""
        return self._loop.every

    @property
    def key(self) -> bytes:
        return self._node.key

    @property
    def keys(self) -> tuple[bytes, ...]:
        """Of all members that train, this one included."""
        return self._node.members

    # ----------------------------------------------------------------------------------------------------

    def log(self, *, loss: Any = None, accuracy: float | None = None) -> None:
        """Tell the swarm how this member does. A loss may be a tensor: it is read about once a second."""
        now = time.monotonic()
        if loss is not None and now >= self._next_loss_at:
            self._next_loss_at = now + LOSS_EVERY_S
            self._loop.loss = float(loss.detach() if hasattr(loss, "detach") else loss)
        if accuracy is not None:
            self._loop.accuracy = float(accuracy)

    def status(self) -> list[dict[str, Any]]:
        """A record for each member, this one first: its loss, steps and traffic, as it told them last."""
        return self._node.records()

    @contextmanager
    def mean(self, within_s: float = MEAN_WITHIN_S) -> Iterator[None]:
        """In this `with` block the model holds the mean of the members' models now, to be evaluated or saved.

        Make no steps in it. The mean is of up to nine members, and of what came from them in time.
        """
        if not self._node.is_over:
            self.catch_up(within_s)
        with self._loop.shows(lambda own: self._node.mean_with(own, within_s)):
            yield

    def saved(self) -> SavedMember | None:
        """What this member needs to come back as the one it is; None once it has left."""
        return self._node.saved()

    def __enter__(self) -> Any:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Leave the swarm. At the end of the run the members average a last time first, and the model gets the mean."""
        self._loop.leave(is_sound=kind is None)  # first of all: the final averaging waits for this copy
        if kind is None and not self._node.is_over:
            self._count_the_last_steps()
        self.left_as = None if self._node.is_over else self.saved()
        has_mean = kind is None and self._node.is_over and self._node.has_ended.wait(SETTLE_S)
        self._node.stop("the loop has ended")
        if kind is not None:
            return
        self._raise_failure()
        with self._loop.lock:
            if has_mean:  # without this member's own last few steps
                self._loop.take_mean()
            else:
                self._loop.refresh()

    def _count_the_last_steps(self) -> None:
        """A loop that makes as many steps as the swarm needs has ended the run, and not left it."""
        if not self._node.has_ended.is_set():
            self._loop.wait_until_counted(LAST_COUNT_S)
            self._node.recount()

    def _let_count(self) -> None:
        """Where steps are long, let the swarm count this one before the loop asks whether to make another."""
        if self._loop.has_long_steps:
            self._loop.wait_until_counted(COUNT_SHARE * self._loop.step_s)

    def _check(self) -> None:
        if not self._loop.is_finite:
            self._node.fail(self._loop.steps, self._loop.loss)
            raise GossipError(
                f"the model holds invalid numbers after {self._loop.steps:,} steps, so it has left the swarm; "
                "a smaller learning rate may help"
            )

    def _raise_failure(self) -> None:
        failure = self._node.failure
        if isinstance(failure, GossipError):
            raise failure
        if failure is not None:
            raise GossipError(f"the node has failed ({failure!r}); the model is as it was") from failure
