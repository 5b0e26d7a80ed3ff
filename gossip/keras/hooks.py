"""The callback that makes `model.fit` train in a swarm."""

import atexit
import inspect
import math
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, cast

import keras

from gossip.errors import SpecError
from gossip.keras.backends import rank_count
from gossip.keras.backups import restore_backup
from gossip.keras.batches import reseed, shuffle_differently, watched_batches
from gossip.keras.decisions import EpochSchedules, share_decisions
from gossip.keras.fit_call import FitCall
from gossip.keras.held_steps import HeldSteps
from gossip.keras.ranks import Ranks
from gossip.keras.rates import Rates
from gossip.keras.saving import BestModels, save_whole_file, share_moving_averages
from gossip.keras.streams import divide_inputs
from gossip.keras.swarm import Swarm
from gossip.loop.callbacks.decisions import Decisions, replaced
from gossip.loop.callbacks.swarm_handle import SwarmHandle, announce
from gossip.loop.checks.loop_watch import LoopWatch, wait_for_ended_loops
from gossip.loop.launch import environment

IDLE_SHARE_MAX = 0.1  # warn if a member makes no steps for more than this share of the run


def callback(
    ticket: str | None = "", *, evaluates_mean: bool = False, has_own_data: bool = True, **options: Any
) -> GossipCallback:
    """Create a callback that makes `model.fit` train in a swarm, until the run is over.

    Args:
        ticket: The ticket of the swarm to join. Without one, a new swarm is started, and its ticket is printed.
        evaluates_mean: Validate and save the members' current mean instead of the local model.
        has_own_data: Members weigh as their data. Pass False if all have the same data, so that fast ones count fully.
        **options: Keyword arguments of `gossip.arrays.join`, except `state`; `loss` takes no argument. `steps` counts
            the batches that one machine would train on. By default it is what this call of `fit` would make alone.

    Returns:
        The callback. Its attribute `swarm` is None until training begins.

    Raises:
        SpecError: If an option is unknown. `fit` raises GossipError if the model is not built or differs from the
            swarm's, or the swarm cannot be reached.
    """
    known = list(inspect.signature(Swarm).parameters)[3:]
    for name in options.keys() - known:
        raise SpecError(f"gossip.keras.callback got {name}=: expected one of {', '.join(known)}")
    return GossipCallback(ticket or environment.current().join, evaluates_mean, has_own_data, options)


class GossipCallback(keras.callbacks.Callback):
    """Joins a swarm for the duration of `fit`.

    Attributes:
        swarm: The membership, from the start of training. After `fit`, it still has the run's `digest` and `progress`.
            In a process group, the ranks after the first get only a `SwarmView`.
    """

    def __init__(self, ticket: str, evaluates_mean: bool, has_own_data: bool, options: dict[str, Any]) -> None:
        super().__init__()
        self.swarm: Swarm | None = None
        self._ticket = ticket
        self._evaluates_mean = evaluates_mean
        self._has_own_data = has_own_data
        self._options = options
        self._fit: _Fit | None = None

    def on_train_begin(self, logs: Any = None) -> None:
        model = self.model
        # Ctrl-C or an error ends `fit` without a call of its callbacks.
        if (interrupted := _fits.get(id(model))) is not None:
            interrupted.leave(KeyboardInterrupt)
        wait_for_ended_loops()
        call = FitCall.find()
        if sum(isinstance(other, GossipCallback) for other in call.callbacks) > 1:
            raise SpecError("fit() got several of gossip's callbacks: expected one")
        epochs = max(0, (self.params.get("epochs") or 0) - call.first_epoch)
        planned = epochs * (self.params.get("steps") or 0)
        if not (self._ticket or planned or "steps" in self._options):
            raise SpecError(
                "the number of batches of this fit() is unknown: give the callback the number of steps that one "
                "machine would make, such as callback(steps=100_000)"
            )
        if rank_count(model) == 1:
            self._join(call, epochs, planned)
        elif (ranks := Ranks(model, call)).is_first:
            try:
                fit = self._join(call, epochs, planned)
            except BaseException as error:
                ranks.fail(error)
                raise
            ranks.lead(cast(Swarm, self.swarm), fit.rates)
        else:
            self._follow(ranks, call, planned)

    def _follow(self, ranks: Ranks, call: FitCall, planned: int) -> None:
        """Train as a rank after the first, whose weights and decisions count."""
        self.swarm = cast(Swarm, view := ranks.follow(planned))
        self._vary_batches(call, view.key, view.members)

    def _join(self, call: FitCall, epochs: int, planned: int) -> _Fit:
        model = self.model
        with ExitStack() as hooks:
            hooks.enter_context(replaced(call.callback_list or self, "on_train_batch_end", self._end_batch))
            progress = restore_backup(call.callbacks, self, lambda: swarm.saved(), hooks)
            self.swarm = swarm = Swarm(model, self._ticket, progress, **{"steps": planned, **self._options})
            try:
                self._fit = _Fit(self._model, swarm, call, epochs, self.params.get("steps") or 0, hooks.pop_all())
                self._apply_options(self._fit, call)
                self._vary_batches(call, swarm.key, len(swarm.keys))
                if not self._has_own_data and rank_count(model) == 1:
                    divide_inputs(call, swarm, cast(Decisions, self._fit.decisions).hooks)
            except BaseException as error:
                swarm.__exit__(type(error), None, None)
                raise
        if call.samples:
            swarm.on_dataset(call.samples, is_shared=not self._has_own_data)
        swarm.on_batch_size(call.batch_size)
        announce(swarm, "gossip.keras.callback", bool(self._ticket), planned)
        return self._fit

    def _apply_options(self, fit: _Fit, call: FitCall) -> None:
        assert fit.decisions is not None
        fit.decisions.has_own_data = self._has_own_data
        # A member's own model would get its best score while it knows only that member's data.
        fit.scores_mean = self._evaluates_mean or (self._has_own_data and bool(fit.best_models.callbacks))
        fit.decisions.replace(call.callback_list or self, "on_test_begin", fit.begin_test)
        fit.decisions.replace(call.callback_list or self, "on_train_end", fit.end_training)
        if self._has_own_data and call.epoch_iterator is not None and rank_count(self.model) == 1:
            fit.allow_more_epochs(call, self.params)

    def _vary_batches(self, call: FitCall, key: bytes, members: int) -> None:
        """Keep a newcomer from repeating the others' batches. The first member shuffles as it would alone."""
        if self._ticket or members > 1:
            shuffle_differently(call.epoch_iterator, key)
            if not self._has_own_data:
                reseed(key)

    def on_test_end(self, logs: Any = None) -> None:
        if self._fit is not None:
            self._fit.on_evaluation({f"val_{name}": value for name, value in (logs or {}).items()})

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        if self._fit is not None:
            self._fit.begin_epoch(epoch, self.params)

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        if self._fit is not None:
            self._fit.end_epoch()

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        if self._fit is not None:
            self._fit.before_batches(batch)

    def _end_batch(self, call_others: Callable[..., None], batch: int, logs: Any = None) -> None:
        """Precede the callbacks' `on_train_batch_end`.

        If a callback overrides that method, Keras fetches all metrics after each batch, and so waits for the device.
        """
        if self._fit is not None and self._fit.after_batches(batch, (logs or {}).get("loss")):
            self.model.stop_training = True
        call_others(batch, logs)

    def on_train_end(self, logs: Any = None) -> None:
        fit, self._fit = self._fit, None
        if fit is None:
            return
        if (
            fit.swarm is not None and len(fit.swarm.keys) == 1 and not fit.had_peers
        ):  # or the next `fit` would resume this run
            fit.swarm.end_alone()
        fit.leave()


_fits: dict[int, _Fit] = {}  # by the id of the model


class _Fit(SwarmHandle[Swarm]):
    """One call of `fit` in a swarm. `batches` is the length of an epoch, or 0 if that is unknown."""

    def __init__(self, model: Any, swarm: Swarm, call: FitCall, epochs: int, batches: int, hooks: ExitStack) -> None:
        super().__init__()
        self.swarm = swarm
        self.is_last_epoch = False
        self._model = model
        self._callbacks = call.callbacks
        self._batches = batches
        self._first_batch = self._calls = 0
        self.had_peers = self.scores_mean = False
        self._epochs_max = 0  # if `fit` can go on beyond the epochs that it was given
        self.decisions = decisions = Decisions(swarm, lambda: call.held_out_samples or 1)
        decisions.hooks.enter_context(hooks)
        share_decisions(decisions, call.callbacks, swarm.saved_state.reductions)
        self.best_models = BestModels(model, call.callbacks, decisions)
        for method in ("save", "save_weights"):
            decisions.replace(model, method, save_whole_file)
        total = swarm.total_steps
        # A member that returns with the rest of its epochs has begun the run earlier.
        first_epoch = 0 if swarm.own_steps and epochs * batches != total else call.first_epoch
        epochs += call.first_epoch - first_epoch
        run_epochs = min(epochs, total / batches) if batches else epochs
        self._epoch_schedules = EpochSchedules(decisions, call.callbacks, first_epoch, run_epochs)
        self.rates = Rates(model, epochs * batches, total, swarm.own_steps)
        self._held_steps = HeldSteps(swarm.variables, model.steps_per_execution, swarm.notify)
        decisions.hooks.enter_context(self.rates.attached())
        decisions.hooks.enter_context(swarm.backend.attached())
        decisions.hooks.enter_context(watched_batches(model, swarm))
        for method in ("load_weights", "set_weights"):
            decisions.replace(model, method, partial(self._load_weights, method))
        _fits[id(model)] = self
        decisions.hooks.callback(_fits.pop, id(model))
        decisions.hooks.callback(LoopWatch(call.frame, lambda: self.leave(KeyboardInterrupt)).stop)
        atexit.register(self.leave, KeyboardInterrupt)  # the process may end before the watch has, or while it saves

    def leave(self, error: type[BaseException] | None = None) -> None:
        try:
            super().leave(error)
        finally:
            atexit.unregister(self.leave)

    def _load_weights(self, method: str, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self.swarm is not None and len(self.swarm.keys) > 1:
            warnings.warn(
                f"{method} during fit() changes the weights that are averaged with peers: the other members' models "
                "move towards the loaded weights, or this member downloads theirs again. Load weights before or after "
                "fit()",
                stacklevel=3,
            )
        return load(*args, **kwargs)

    def allow_more_epochs(self, call: FitCall, params: dict[str, Any]) -> None:
        """Let `fit` last until the run ends, or the common model would forget this member's data."""
        assert self.swarm is not None
        if self._batches and call.frame.f_locals.get("epochs") == params.get("epochs"):
            needed = call.first_epoch + math.ceil(self.swarm.total_steps / self._batches)
            if needed > params["epochs"]:
                self._epochs_max = needed
                call.frame.f_locals["epochs"] = needed

    def begin_epoch(self, epoch: int, params: dict[str, Any]) -> None:
        """Add the further epochs when the last planned one begins, if other members train."""
        has_peers = self.swarm is not None and len(self.swarm.keys) > 1
        if has_peers and epoch + 1 == params.get("epochs", 0) < self._epochs_max:
            params["epochs"] = self._epochs_max
            for callback in self._callbacks:
                if isinstance(callback, keras.callbacks.ProgbarLogger):
                    callback.epochs = self._epochs_max
        self.is_last_epoch = epoch + 1 == params.get("epochs")

    def end_epoch(self) -> None:
        if self.is_last_epoch and self._epochs_max:
            self._model.stop_training = True

    def begin_test(self, call_callbacks: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Precede the callbacks' `on_test_begin`, where SwapEMAWeights replaces the weights."""
        if self.scores_mean:
            self.load_mean()
        call_callbacks(*args, **kwargs)

    def end_training(self, call_callbacks: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Precede the callbacks' `on_train_end`, where EarlyStopping restores its best weights."""
        model, had_peers = self._model, self.had_peers
        self.restore_local_model()
        if (swarm := self.swarm) is not None and (had_peers or len(swarm.keys) > 1) and not model.stop_training:
            self.wait_for_end()  # the data have ended before Keras had expected it
            self._finish(swarm)
            if self.has_common_model and isinstance(getattr(model, "optimizer", None), keras.Optimizer):
                model.optimizer.finalize_variable_values(model.trainable_weights)
        self.best_models.choose(self)
        call_callbacks(*args, **kwargs)
        for method in ("save", "save_weights") if had_peers else ():  # all members' programs may now save one file
            vars(model).setdefault(method, partial(save_whole_file, getattr(model, method)))

    def before_batches(self, first: int) -> None:
        """Prepare the steps that one call of the training function makes."""
        if (swarm := self.swarm) is None:
            return
        self._first_batch = first
        self.restore_local_model()  # only now, because ModelCheckpoint saves the mean after validation has ended
        progress = swarm.progress
        self._epoch_schedules.advance(progress)
        self.rates.set(self._held_steps.before_step(swarm.pairs, swarm.rate_factor), progress)

    def after_batches(self, last: int, loss: Any) -> bool:
        """Count the steps, and return whether training is over."""
        if (swarm := self.swarm) is None:
            return True
        last = max(last, self._first_batch + self._model.steps_per_execution - 1)  # Keras before 3.11 passes the first
        last = min(last, self._batches - 1) if self._batches else last
        swarm.log(loss=loss)
        self._held_steps.after_step(swarm.pairs)
        for _ in range(self._first_batch, last + 1):
            swarm.step()
        self._calls += 1
        self.had_peers = self.had_peers or len(swarm.keys) > 1
        if swarm.progress == 1 or (self.is_last_epoch and last + 1 == self._batches):
            self.wait_for_end()
        if not self.has_ended(self._calls, is_last_step=False):
            return False
        self._finish(swarm)  # before the last validation and checkpoint
        return True

    def _finish(self, swarm: Swarm) -> None:
        self.finish()
        share_moving_averages(self._model, self._callbacks, swarm, self)

    def wait_for_end(self) -> None:
        assert self.swarm is not None
        progress = self.swarm.progress
        self.swarm.wait_for_end()
        if self.decisions and self.decisions.has_own_data and self.swarm.progress - progress > IDLE_SHARE_MAX:
            warnings.warn(
                f"fit() ran out of epochs at {progress:.0%} of the run, so the final model may have forgotten this "
                "member's data; give it more epochs, since it stops by itself when the run is over",
                stacklevel=2,
            )
