"""Sees to what Lightning saves: all members' best model, their weight averages, and a folder that they may share."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from torch import nn

from gossip.loop.callbacks.decisions import Decisions
from gossip.loop.callbacks.shared_folder import taking_turns
from gossip.torch.trainers.lightning_packages import callbacks_of
from gossip.torch.trainers.swarm_handle import TorchSwarmHandle
from gossip.torch.values.temporary_weights import weights_restored

UPDATES_PER_STEP_MAX = 64  # of a moving average; a longer gap means that this member was away


def best_checkpoints(trainer: Any) -> list[Any]:
    """Return the callbacks that keep the best model by a metric."""
    callbacks = [] if trainer.fast_dev_run else callbacks_of(trainer, "ModelCheckpoint")
    return [one for one in callbacks if one.monitor not in (None, "step", "epoch") and one.save_top_k]


def save_in_turns(trainer: Any, decisions: Decisions) -> None:
    """Keep members in one folder from picking the same free name for a checkpoint at the same time."""

    def in_turn(callback: Any, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with _turn(trainer, callback):
            save(*args, **kwargs)

    for callback in callbacks_of(trainer, "ModelCheckpoint"):
        for method in ("_save_topk_checkpoint", "_save_last_checkpoint"):
            decisions.replace(callback, method, partial(in_turn, callback))


def _turn(trainer: Any, callback: Any) -> AbstractContextManager[None]:
    is_local = callback.dirpath and "://" not in str(callback.dirpath)
    saves = trainer.is_global_zero and (callback.save_top_k or callback.save_last)
    return taking_turns(Path(callback.dirpath)) if is_local and saves else nullcontext()


def choose_best(trainer: Any, handle: TorchSwarmHandle) -> None:
    """Put the members' best weights into each callback's best file. The module keeps the final model."""
    callbacks = best_checkpoints(trainer) if handle.has_common_model else []
    for callback in callbacks:
        if callback.save_last is True and callback.last_model_path:  # Lightning 2.6 renews it only with a best file
            with _turn(trainer, callback):
                trainer.save_checkpoint(callback.last_model_path, callback.save_weights_only)
        with weights_restored(trainer.lightning_module):
            _choose_best(trainer, handle, callback)
    if callbacks:
        handle.wait_until_all_have_saved()


def _choose_best(trainer: Any, handle: TorchSwarmHandle, callback: Any) -> None:
    module, path = trainer.lightning_module, callback.best_model_path
    has_file = bool(path) and callback.file_exists(path, trainer)

    def read() -> dict[str, Any]:
        with callback._fs.open(path, "rb") as file:
            checkpoint: dict[str, Any] = torch.load(file, map_location="cpu", weights_only=False)
        return checkpoint

    def load() -> None:
        with _turn(trainer, callback):
            module.load_state_dict(read()["state_dict"], strict=False)

    score = callback.best_model_score if has_file else None
    best = handle.choose_best(callback.monitor, callback, score, callback.mode == "max", load)
    with _turn(trainer, callback):
        if best is None or not has_file:
            path = callback._get_metric_interpolated_filepath_name(callback._monitor_candidates(trainer), trainer)
            trainer.save_checkpoint(path, callback.save_weights_only)
        if trainer.is_global_zero:
            checkpoint, weights = read(), module.state_dict()
            checkpoint["state_dict"].update((name, weights[name]) for name in weights.keys() & checkpoint["state_dict"])
            trainer.strategy.save_checkpoint(checkpoint, path)
    trainer.strategy.barrier()
    callback.best_model_path = path
    if best is not None:
        callback.best_model_score = callback.best_k_models[path] = torch.tensor(best, device=module.device)


def update_averages_by_swarm(trainer: Any, decisions: Decisions) -> None:
    """Have WeightAveraging count the run's steps, so that it begins and forgets as it would on one machine."""
    swarm = decisions.swarm

    def run_steps() -> int:
        return max(int(trainer.global_step), int(swarm.progress * swarm.total_steps))

    def follow_run(callback: Any) -> None:
        steps_done = run_steps()

        def update(own_update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            nonlocal steps_done
            if trainer.global_step <= callback._latest_update_step:
                return
            first, steps_done = steps_done, max(steps_done, run_steps())
            for step in range(max(first, steps_done - UPDATES_PER_STEP_MAX), steps_done):
                if callback.should_update(step_idx=step):
                    callback._average_model.update_parameters(trainer.lightning_module)
                    callback._latest_update_step = trainer.global_step

        decisions.replace(callback, "on_train_batch_end", update)

    for callback in callbacks_of(trainer, "WeightAveraging"):
        if type(callback).on_train_batch_end.__qualname__.startswith("WeightAveraging."):  # else it is the user's
            follow_run(callback)


def share_averages(trainer: Any, handle: TorchSwarmHandle) -> None:
    """Replace each weight average by the mean of all members' averages, before the last validation and checkpoint."""
    if not handle.has_common_model or handle.decisions is None:
        return
    module = trainer.lightning_module
    for number, callback in enumerate(callbacks_of(trainer, "WeightAveraging", "StochasticWeightAveraging")):
        average = callback._average_model
        if hasattr(callback, "should_update"):
            callback.on_train_epoch_end(trainer, module)  # the last update, which must not follow the mean
            handle.decisions.replace(callback, "should_update", lambda *_, **__: False)
            average, updates = average.module, average.n_averaged
        else:
            updates = callback.n_averaged
        _swap(module, average)
        try:
            handle.average_models(f"weight average {number + 1}", int(updates or 0))
        finally:
            _swap(module, average)


def share_batch_statistics(trainer: Any, handle: TorchSwarmHandle) -> None:
    """Average the BatchNorm statistics that each member has computed anew for stochastic weight averaging."""
    averages = callbacks_of(trainer, "StochasticWeightAveraging")
    if handle.has_common_model and any(callback._model_contains_batch_norm for callback in averages):
        handle.average_models("the statistics of the averaged weights", 1)


def _swap(module: nn.Module, average: nn.Module) -> None:
    tensors = (chain(one.parameters(), one.buffers()) for one in (module, average))
    for current, averaged in zip(*tensors, strict=False):
        kept = current.detach().clone()
        current.data.copy_(averaged.data)
        averaged.data.copy_(kept)
