"""Sees to what Keras saves and restores: all members' best model, their moving averages, and whole files."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import keras
import numpy as np

from gossip.keras.swarm import Swarm
from gossip.loop.callbacks.decisions import Decisions
from gossip.loop.callbacks.shared_folder import staged
from gossip.loop.callbacks.swarm_handle import SwarmHandle


def save_whole_file(save: Callable[..., Any], filepath: Any, *args: Any, **kwargs: Any) -> Any:
    """Call a model's `save` or `save_weights` so that members who write the same file cannot mix their bytes."""
    name = str(filepath)
    is_plain_call = not args and kwargs.get("overwrite", True) and name.endswith((".keras", ".h5"))
    if not is_plain_call or "://" in name or Path(name).is_symlink() or not Path(name).parent.is_dir():
        return save(filepath, *args, **kwargs)
    with staged(Path(name).parent) as stage:
        return save(str(stage / Path(name).name), **kwargs)


class BestModels:
    """The best weights of EarlyStopping and ModelCheckpoint.

    Attributes:
        callbacks: Those that keep a best model.
    """

    def __init__(self, model: Any, callbacks: list[Any], decisions: Decisions) -> None:
        self._model = model
        self.callbacks = [
            one
            for one in callbacks
            if (isinstance(one, keras.callbacks.EarlyStopping) and one.restore_best_weights)
            or (isinstance(one, keras.callbacks.ModelCheckpoint) and one.save_best_only)
        ]
        # Each checkpoint's best weights are kept in memory, since another member may overwrite its file.
        self._saved: dict[Any, tuple[str, list[Any]]] = {}
        self._last_paths: dict[Any, str] = {}
        for callback in self.callbacks:
            decisions.replace(callback, "_save_model", partial(self._save, callback))

    def _save(self, callback: Any, save: Callable[..., None], epoch: int, batch: Any, logs: Any) -> None:
        best_before = callback.best
        save(epoch=epoch, batch=batch, logs=logs)
        self._last_paths[callback] = path = callback._get_file_path(epoch, batch, logs)
        if callback.best is not best_before:
            self._saved[callback] = path, callback.model.get_weights()

    def choose(self, handle: SwarmHandle[Swarm]) -> None:
        """Give each callback the members' best weights. The model keeps its own, until EarlyStopping restores those."""
        if not (self.callbacks and handle.has_common_model):
            return
        model = self._model
        final = model.get_weights()
        for callback in self.callbacks:
            is_stopping = isinstance(callback, keras.callbacks.EarlyStopping)
            path, weights = self._saved.get(callback, (self._last_paths.get(callback), None))
            weights = callback.best_weights if is_stopping else weights
            score = None if weights is None else callback.best
            is_max = callback.monitor_op is not None and bool(callback.monitor_op(1.0, 0.0))
            best = handle.choose_best(callback.monitor, callback, score, is_max, partial(model.set_weights, weights))
            callback.best = callback.best if best is None else best
            if is_stopping:
                callback.best_weights = model.get_weights()
            elif path is not None and (best is not None or weights is not None):
                if "://" not in path:
                    Path(path).parent.mkdir(parents=True, exist_ok=True)
                (model.save_weights if callback.save_weights_only else model.save)(path, overwrite=True)
            model.set_weights(final)
        handle.wait_until_all_have_saved()


def share_moving_averages(model: Any, callbacks: list[Any], swarm: Swarm, handle: SwarmHandle[Swarm]) -> None:
    """Replace the optimizers' moving averages by the mean of all members' averages, before the last validation."""
    pairs = [
        (variable, average)
        for optimizer in swarm.variables.optimizers
        if optimizer.use_ema and optimizer.built
        for variable, average in zip(
            optimizer._trainable_variables, optimizer._model_variables_moving_average, strict=True
        )
        if average is not None
    ]
    if not pairs or handle.decisions is None:
        return
    backend = swarm.backend

    def swap() -> None:
        for variable, average in pairs:
            current, averaged = np.array(backend.read(variable)), np.array(backend.read(average))
            backend.write(variable, averaged)
            backend.write(average, current)

    def finalize(overwrite_weights: Callable[..., None], *args: Any) -> None:
        # SwapEMAWeights leaves the average in the model only after the last epoch that `fit` has planned.
        if not any(getattr(callback, "_ema_weights_in_model", False) for callback in callbacks):
            overwrite_weights(*args)

    if handle.has_common_model:
        swap()
        try:
            handle.average_models("the moving average", swarm.own_steps)
        finally:
            swap()
    handle.decisions.replace(model.optimizer, "finalize_variable_values", finalize)
