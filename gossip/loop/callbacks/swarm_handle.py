"""What all trainers' callbacks do alike: follow votes, evaluate the mean, choose the best, and leave."""

import contextlib
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

from gossip.loop.callbacks.decisions import Decisions
from gossip.loop.election import Candidate
from gossip.loop.launch import environment
from gossip.loop.launch.invitation import invite_to_callback
from gossip.loop.member import LoopMember

FOLLOW_VOTES_EVERY_STEPS = 10  # counted in steps, so that all ranks of a member do it together


def announce(swarm: Any, callback: str, is_joiner: bool, planned_steps: float) -> None:
    """Print how others join with this callback, or under `gossip run`, that a joiner has planned another length."""
    launch = environment.current()
    if not getattr(swarm, "is_first", True):  # only the first of several ranks prints
        return
    if not (is_joiner or launch.run):  # `gossip run` prints its own command
        invite_to_callback(swarm.ticket, callback, swarm.folder)
    elif is_joiner and launch.run and not launch.own_data and 0 < planned_steps != swarm.total_steps:
        print(
            f"gossip: this program plans {planned_steps:,} steps, but follows the swarm's run of "
            f"{swarm.total_steps:,}. Use the first member's data, batch size and length, or pass --own-data if the "
            "data are meant to differ",
            file=sys.stderr,
        )


class SwarmHandle[Member: LoopMember]:
    """A callback's handle on its swarm. `swarm` is None outside training."""

    def __init__(self) -> None:
        self.swarm: Member | None = None
        self.decisions: Decisions | None = None  # set by the callback, while there is a swarm
        self._finished: Member | None = None  # between `finish` and `leave`
        self._mean_context: contextlib.ExitStack | None = None  # closing it restores the local model
        self._choices = 0  # of a best model, since `finish`
        self._lock = threading.Lock()  # `leave` may be called by a LoopWatch too

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as an empty handle, for example for a process that Lightning spawns."""
        return type(self), ()

    def has_ended(self, steps_done: int, is_last_step: bool) -> bool:
        """Return whether training is over. After the trainer's last step, wait for the end of the run first."""
        assert self.swarm is not None
        if self.decisions is not None and steps_done % FOLLOW_VOTES_EVERY_STEPS == 0:
            self.decisions.follow_votes()
        if is_last_step and not self.swarm.is_over:
            self.swarm.wait_for_end()
        return self.swarm.is_over

    def load_mean(self) -> None:
        """Load the members' mean for evaluation and saving, until `restore_local_model` is called."""
        if self.swarm is not None and self._mean_context is None and len(self.swarm.keys) > 1:
            self._mean_context = contextlib.ExitStack()
            self._mean_context.enter_context(self.swarm.mean())

    def restore_local_model(self) -> None:
        if self._mean_context is not None:
            self._mean_context.close()
            self._mean_context = None

    def discard_local_model(self) -> None:
        """Drop the saved local model, because the trainer has loaded another one that must stay."""
        self._mean_context = None

    def on_evaluation(self, values: Mapping[str, Any]) -> None:
        """Record the trainer's figures on held-out samples, before any are pooled. The final model's count too."""
        if (swarm := self.swarm or self._finished) is not None:
            swarm.on_evaluation(values)

    def metrics(self) -> dict[str, float]:
        """Return the swarm's metrics for the trainer's loggers."""
        if self.swarm is None:
            return {}
        losses = [r["loss"] for r in self.swarm.status() if r["loss"] is not None and r["state"] == "alive"]
        loss = {"swarm/loss": sum(losses) / len(losses)} if losses else {}
        return {"swarm/members": float(self.swarm.members), "swarm/progress": self.swarm.progress, **loss}

    def finish(self) -> None:
        """Load the final model, but stay until `leave`, so that the trainer's last evaluation is pooled too."""
        if self.swarm is None or self.decisions is None or not self.swarm.is_over:
            self.leave()
            return
        self._release_trainer()
        with self.swarm.mean():
            self.decisions.is_final = True
        self._finished, self.swarm = self.swarm, None
        self._choices = 0

    @property
    def has_common_model(self) -> bool:
        """Whether `finish` has loaded a mean of several members' models, and this member has not left yet."""
        return self._finished is not None and bool(self._finished.digest)

    def choose_best(
        self, metric: str, reader: object, score: Any, is_higher_better: bool, load: Callable[[], object]
    ) -> float | None:
        """Load the best model that any member has kept. All members call this, if `has_common_model`.

        A private member proposes none, since its choice depends on its data.

        Args:
            metric: By which the models are compared.
            reader: As for `Decisions.pool`.
            score: Of this member's best model, as the trainer remembers it; None if there is none.
            is_higher_better: The metric's direction.
            load: Puts this member's best weights into the model. With several ranks, only the first calls it.

        Returns:
            The best model's score. With None, no member has one to pass on, and the model is unchanged.
        """
        assert self._finished is not None and self.decisions is not None
        sign = -1 if is_higher_better else 1
        own = None if score is None or self._finished.is_private else self.decisions.comparable(reader, float(score))
        candidate = None if own is None else Candidate(sign * own, load)
        self._choices += 1
        name = f"the best model by {metric}" + (f" ({self._choices})" if self._choices > 1 else "")
        best: float | None = self._finished.elect(name, lambda election: election.choose(candidate))
        return None if best is None else sign * best

    def average_models(self, name: str, weight: int) -> None:
        """Replace the loaded weights by their mean over all members, who all call this if `has_common_model`."""
        assert self._finished is not None
        weight = min(weight, 1) if self._finished.is_private else weight
        self._finished.elect(name, lambda election: election.average(weight))

    def wait_until_all_have_saved(self) -> None:
        """Keep the program from reading a file that another member in the same folder has yet to rewrite."""
        assert self._finished is not None
        self._finished.elect("the saving", lambda election: election.choose(None))

    def leave(self, error: type[BaseException] | None = None) -> None:
        """Leave the swarm. With an `error`, the model is left unchanged instead of getting the swarm's updates."""
        with self._lock:  # held throughout, so that rejoining waits until this member has left
            self._release_trainer()
            if self.decisions is not None:
                self.decisions.close()
                self.decisions = None
            swarm, finished = self.swarm, self._finished
            self.swarm = self._finished = None
            if swarm is not None:
                swarm.__exit__(error, None, None)
            elif finished is not None:
                finished.__exit__(None, None, None)

    def _release_trainer(self) -> None:
        """Undo what training in the swarm has changed."""
        self.restore_local_model()
