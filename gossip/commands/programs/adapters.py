"""Adds gossip's callbacks to the trainers of a program under `gossip run`. startup/sitecustomize.py calls these."""

import functools
import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

from gossip.commands.programs import not_joining
from gossip.errors import GossipError
from gossip.loop.launch import environment, trackers
from gossip.util.garbage import collector_paused

SECOND_TRAINING = (
    "this program trains a second time, which it does alone. The swarm's run was the first training; "
    "to share the second one too, start it with another gossip run"
)

_has_trainer = False  # a supported trainer was called
_has_trained = False  # and a training has ended without an error


def watch_backward(autograd: Any) -> None:
    not_joining.watch_backward(autograd, lambda: _has_trainer or environment.is_claimed())


def hide_ticket(tracker: Any) -> None:
    """Take the ticket out of the environment, which a tracker may record."""
    trackers.move_ticket_to_file()


def adapt_transformers(module: Any) -> None:
    train = module.Trainer.train

    @functools.wraps(train)
    def train_in_swarm(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        global _has_trainer
        not_joining.check_versions(["transformers"])
        with collector_paused():
            from gossip.commands.programs import searches
            from gossip.torch.hooks import trainer_callback
            from gossip.torch.trainers.hugging_face import tolerate_datasets_folder

        call = functools.partial(train, trainer, *args, **kwargs)
        if kwargs.get("trial") is not None and trainer.hp_search_backend is not None:
            _has_trainer = True
            tolerate_datasets_folder()
            return searches.run_trial(trainer, kwargs["trial"], call)
        same = searches.searched_values(trainer)
        with _training(trainer.callback_handler, lambda: trainer_callback(same=same)):
            return searches.train_with_common_values(trainer, same, call)

    module.Trainer.train = train_in_swarm


def adapt_accelerate(module: Any) -> None:
    from gossip.commands.programs.accelerate_hooks import Watch, install_hooks

    imports_gossip = functools.cache(lambda: not_joining.program_has(not_joining.IMPORTS_GOSSIP))

    def joins_otherwise() -> bool:
        return _has_trainer or environment.is_claimed() or "gossip.torch" in sys.modules or imports_gossip()

    install_hooks(module, Watch(joins_otherwise, _on_loop))


def _on_loop() -> Callable[[], None]:
    """Record that a loop with Accelerate is the shared training. Return what announces a later one."""
    global _has_trainer, _has_trained
    _has_trainer = _has_trained = True
    return lambda: _say(SECOND_TRAINING)


def adapt_lightning(module: Any) -> None:
    fit = module.Trainer.fit

    @functools.wraps(fit)
    def fit_in_swarm(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        global _has_trainer
        with collector_paused():
            from gossip.torch.hooks import lightning_callback

        if any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks):  # a trial of the Tuner
            _has_trainer = True
            return fit(trainer, *args, **kwargs)
        with _training(trainer, lightning_callback, goes_first=True):
            return fit(trainer, *args, **kwargs)

    module.Trainer.fit = fit_in_swarm


def adapt_ultralytics(module: Any) -> None:
    train = module.BaseTrainer.train

    @functools.wraps(train)
    def train_in_swarm(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        with collector_paused():
            from gossip.torch.trainers.ultralytics import training_in_swarm

        holder = SimpleNamespace(callbacks=[])  # gets the context if this training is the shared one
        with _training(holder, lambda: training_in_swarm(trainer)), next(iter(holder.callbacks), nullcontext()):
            return train(trainer, *args, **kwargs)

    module.BaseTrainer.train = train_in_swarm


def adapt_keras(keras: Any) -> None:
    if not hasattr(keras, "Model"):
        return
    fit, version = keras.Model.fit, getattr(keras, "__version__", "2")

    @functools.wraps(fit)
    def fit_in_swarm(*args: Any, **kwargs: Any) -> Any:
        if not version.startswith("3"):
            if environment.is_claimed():
                return fit(*args, **kwargs)
            not_joining.refuse(f"{keras.__name__} {version} cannot join a swarm; use Keras 3")
        with collector_paused():
            from gossip.keras import callback

        call = inspect.signature(fit).bind(*args, **kwargs)
        given = call.arguments.get("callbacks")
        holder = SimpleNamespace(callbacks=keras.tree.flatten(getattr(given, "callbacks", given) or []))
        with _training(holder, lambda: callback(has_own_data=bool(environment.current().own_data))):
            call.arguments["callbacks"] = holder.callbacks
            return fit(*call.args, **call.kwargs)

    keras.Model.fit = fit_in_swarm


@contextmanager
def _training(holder: Any, create_callback: Callable[[], Any], goes_first: bool = False) -> Iterator[None]:
    """Add gossip's callback to `holder.callbacks` for the first training, unless the program joins by itself."""
    global _has_trainer, _has_trained
    joins_by_itself = _has_gossip_callback(holder.callbacks) or (environment.is_claimed() and not _has_trainer)
    _has_trainer = True
    if joins_by_itself or _has_trained:
        if not joins_by_itself:
            _say(SECOND_TRAINING)
        yield
    else:
        not_joining.check_versions(cls.__module__.partition(".")[0] for cls in type(holder).__mro__)
        holder.callbacks.insert(0 if goes_first else len(holder.callbacks), added := create_callback())
        try:
            yield
        except GossipError as error:  # the program does not know this error, and its traceback would not help
            raise SystemExit(f"gossip: {error}") from None
        finally:
            holder.callbacks = [callback for callback in holder.callbacks if callback is not added]
    _has_trained = True


def _has_gossip_callback(callbacks: Sequence[Any]) -> bool:
    return any(cls.__module__.startswith("gossip.") for callback in callbacks for cls in type(callback).__mro__)


def _say(line: str) -> None:
    print(f"gossip: {line}", file=sys.stderr)
