"""Lets Hugging Face's `hyperparameter_search` run alone, and gives the training after it the swarm's values.

Each member's search may find other values. The members compare them when they join, and a newcomer takes the swarm's.
"""

import sys
from collections.abc import Callable
from typing import Any

from gossip.loop.model.mismatch import ModelMismatchError

SCALARS = bool, int, float, str
_searched: dict[str, None] = {}  # the fields of TrainingArguments that trials have set, in order


def run_trial(trainer: Any, trial: Any, train: Callable[[], Any]) -> Any:
    """Call `train` without gossip's callback, and remember what the trial has varied."""
    handler, before = trainer.callback_handler, _scalars(trainer.args)
    callbacks = handler.callbacks
    handler.callbacks = [callback for callback in callbacks if not type(callback).__module__.startswith("gossip.")]
    try:
        return train()
    finally:
        handler.callbacks = callbacks
        named = trial if isinstance(trial, dict) else getattr(trial, "params", {})
        values = _scalars(trainer.args).items()
        _searched.update({name: None for name, value in values if name in named or value != before.get(name)})


def searched_values(trainer: Any) -> dict[str, Any]:
    """Return the trainer's values for what was searched, as `same` for `join`."""
    return {name: value for name, value in _scalars(trainer.args).items() if name in _searched}


def train_with_common_values(trainer: Any, same: dict[str, Any], train: Callable[[], Any]) -> Any:
    """Call `train`. If the swarm has other values than those in `same`, put them there, and call it again."""
    has_own_optimizer = trainer.model_init is None and trainer.optimizer is not None
    try:
        return train()
    except ModelMismatchError as error:
        theirs = {name: error.settings.get(f'same["{name}"]') for name in same}
        changes = {
            name: value
            for name, value in theirs.items()
            if value != same[name] and {type(value), type(same[name])} in ({type(same[name])}, {int, float})
        }
        if has_own_optimizer or not changes:
            raise
    same.update(changes)
    vars(trainer.args).update(changes)
    trainer.optimizer = trainer.lr_scheduler = None
    if "gradient_accumulation_steps" in changes:
        trainer.create_accelerator_and_postprocess()
    values = ", ".join(f"{name}={value!r:.40}" for name, value in changes.items())
    print(f"gossip: the swarm's search has found other values, so this member trains with {values}", file=sys.stderr)
    return train()


def _scalars(arguments: Any) -> dict[str, Any]:
    values = {name: getattr(value, "value", value) for name, value in vars(arguments).items()}  # without enums
    return {name: value for name, value in values.items() if isinstance(value, SCALARS) and not name.startswith("_")}
