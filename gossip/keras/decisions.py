"""Makes Keras's own callbacks act alike on all members. See loop/callbacks/decisions.py."""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import keras

from gossip.keras.variables import find_optimizers
from gossip.loop.callbacks.decisions import Decisions, Plateau

Logs = dict[str, Any]


def share_decisions(decisions: Decisions, callbacks: list[Any], reductions: Counter[int]) -> None:
    """Give the pooled metrics to early stopping, plateau schedulers and checkpoints, until `decisions` is closed.

    `reductions` counts those of each plateau scheduler. The ones from before a restart are made again.
    """
    restores_rate = any(isinstance(callback, keras.callbacks.BackupAndRestore) for callback in callbacks)
    for callback in callbacks:
        if isinstance(callback, keras.callbacks.EarlyStopping):
            decisions.replace(callback, "on_epoch_end", partial(_stop_by_vote, decisions, callback))
        elif isinstance(callback, keras.callbacks.ModelCheckpoint) and callback.save_best_only:
            if callback.save_freq == "epoch":  # else it sees only this member's training metrics, whoever else is there
                decisions.replace(callback, "on_epoch_end", partial(_call_with_pooled_monitor, decisions, callback))
        elif isinstance(callback, keras.callbacks.ReduceLROnPlateau):
            number = len(decisions.plateaus)
            for _ in range(0 if restores_rate else reductions[number]):
                _reduce(callback)
            reduce = partial(_reduce_and_count, callback, reductions, number)
            plateau = Plateau(decisions.swarm, number, reduce, partial(_restart, callback), reductions[number])
            decisions.plateaus.append(plateau)
            decisions.replace(callback, "on_epoch_end", partial(_reduce_by_vote, decisions, callback, plateau))


def _call_with_pooled_monitor(
    decisions: Decisions, callback: Any, on_epoch_end: Any, epoch: int, logs: Logs | None = None
) -> None:
    """Call a callback with the pooled value of its metric. All other callbacks, such as History, keep the local one."""
    logs = {} if logs is None else logs
    if not isinstance(own := logs.get(callback.monitor), int | float):
        on_epoch_end(epoch, logs)
        return
    if isinstance(callback, keras.callbacks.ModelCheckpoint):
        logs[callback.monitor] = decisions.pool(callback.monitor, own, callback, restate=partial(_restate, callback))
    elif getattr(callback, "restore_best_weights", False):  # it restores them if this member ends alone
        be_patient = partial(setattr, callback, "wait", 0)
        logs[callback.monitor] = decisions.pool(
            callback.monitor, own, callback, be_patient, partial(_restate, callback)
        )
    else:
        logs[callback.monitor] = decisions.pool(callback.monitor, own, callback, partial(_restart, callback))
    try:
        on_epoch_end(epoch, logs)
    finally:
        logs[callback.monitor] = own


def _restate(callback: Any, restated: Callable[[float], float]) -> None:
    callback.best = callback.best and restated(callback.best)


def _restart(callback: Any) -> None:
    """Have a callback forget its best value. Some versions of Keras do not accept None for that."""
    if callback.best is not None and callback.monitor_op is not None:
        callback.best = math.inf if callback.monitor_op(0.0, 1.0) else -math.inf
    callback.wait = 0


def _stop_by_vote(decisions: Decisions, callback: Any, on_epoch_end: Any, epoch: int, logs: Logs | None = None) -> None:
    if logs is not None and callback.monitor not in logs:  # an epoch without validation does not withdraw the vote
        on_epoch_end(epoch, logs)
        return
    model = callback.model
    was_stopping, model.stop_training = model.stop_training, False
    callback.stopped_epoch = 0
    _call_with_pooled_monitor(decisions, callback, on_epoch_end, epoch, logs)
    model.stop_training = was_stopping or decisions.vote_to_stop(model.stop_training)


def _reduce_by_vote(
    decisions: Decisions, callback: Any, plateau: Plateau, on_epoch_end: Any, epoch: int, logs: Logs | None = None
) -> None:
    optimizers = find_optimizers(callback.model)
    rates = list(map(_rate, optimizers))
    plateau.on_evaluation()
    _call_with_pooled_monitor(decisions, callback, on_epoch_end, epoch, logs)
    for optimizer, rate in zip(optimizers, rates, strict=True):
        if _rate(optimizer) != rate:
            optimizer.learning_rate = rate
            plateau.on_plateau()
    plateau.follow_votes()


def _reduce_and_count(callback: Any, reductions: Counter[int], number: int) -> None:
    _reduce(callback)
    reductions[number] += 1


def _reduce(callback: Any) -> None:
    for optimizer in find_optimizers(callback.model):
        if (rate := _rate(optimizer)) > callback.min_lr:
            optimizer.learning_rate = max(rate * callback.factor, callback.min_lr)
    callback.cooldown_counter = callback.cooldown
    callback.wait = 0


def _rate(optimizer: Any) -> float:
    return float(keras.ops.convert_to_numpy(optimizer.learning_rate))


class EpochSchedules:
    """Calls each LearningRateScheduler once for every epoch of the swarm, instead of this member's.

    Members' epochs differ in length, so the run counts as the median of their numbers of epochs.

    Args:
        decisions: The member's.
        callbacks: All callbacks of `fit`.
        first: The epoch at which the run begins.
        epochs: The number of this member's epochs that the run takes, or that it plans if those are fewer.
    """

    def __init__(self, decisions: Decisions, callbacks: list[Any], first: int, epochs: float) -> None:
        schedulers = [callback for callback in callbacks if isinstance(callback, keras.callbacks.LearningRateScheduler)]
        self._calls: list[Callable[[int], None]] = [scheduler.on_epoch_begin for scheduler in schedulers]
        for scheduler in schedulers:
            decisions.replace(scheduler, "on_epoch_begin", lambda *args, **kwargs: None)
        self._swarm = decisions.swarm
        self._first = self._next = first
        self._own_epochs = self._epochs = epochs

    def advance(self, progress: float) -> None:
        """Begin all epochs up to this fraction of the run."""
        if not self._calls or not self._is_due(progress):
            return
        agreed = self._swarm.agree_on_count("epochs", math.ceil(self._own_epochs))
        self._epochs = self._own_epochs if agreed == math.ceil(self._own_epochs) else agreed
        while self._is_due(progress):
            for on_epoch_begin in self._calls:
                on_epoch_begin(self._next)
            self._next += 1

    def _is_due(self, progress: float) -> bool:
        begun = self._next - self._first
        return begun <= progress * self._epochs + 1e-6 and begun < self._epochs
