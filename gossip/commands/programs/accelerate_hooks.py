"""Watches what Accelerate has prepared, and joins at a loop's first optimizer step.

Only then is it clear that the program does not join by itself, and which of its loaders it trains on. Until then this
must not import gossip.torch, since that import is a sign of a program that does join by itself.
"""

import functools
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gossip.commands.programs.not_joining import ADD_JOIN, PASSES_BEFORE_STOP, check_versions, refuse
from gossip.errors import SpecError

SPLIT_MODELS = ("DEEPSPEED", "FSDP", "MEGATRON_LM", "XLA")  # values of Accelerate's DistributedType
Site = tuple[tuple[Any, int], ...]  # the code and the line of each frame on a stack


@dataclass
class Pass:
    """An iteration over a prepared loader."""

    loader: Any
    site: Site  # where its first batch was drawn
    random_state: Any  # PyTorch's, before that
    iterator: Iterator[Any] | None = None  # what the program has got
    batches: int = 0


class Watch(threading.local):
    """The state of the hooks, for each thread.

    Args:
        joins_otherwise: Returns whether a trainer or the program itself sees to joining.
        on_join: Is called before a loop joins. It returns what to call if the program trains again later.
    """

    def __init__(self, joins_otherwise: Callable[[], bool], on_join: Callable[[], Callable[[], None]]) -> None:
        self._joins_otherwise, self._on_join = joins_otherwise, on_join
        self._on_later_training: Callable[[], None] = lambda: None
        self._origins: weakref.WeakKeyDictionary[Any, tuple[Callable[[], Any], Site]] = weakref.WeakKeyDictionary()
        self._passes: list[Pass] = []  # those that are under way, with the last to yield a batch at the end
        self._loop: Any = None
        self._is_drawing = False
        self._steps_without_loader = 0

    @property
    def _is_off(self) -> bool:
        return self._loop is None and self._joins_otherwise()

    def prepare(self, prepare: Any, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        if not self._is_off and (kind := accelerator.distributed_type.name) in SPLIT_MODELS:
            refuse(f"Accelerate's {kind} cannot join a swarm; use one process, or MULTI_GPU")
        return prepare(accelerator, *args, **kwargs)

    def prepare_optimizer(self, prepare: Any, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        optimizer = prepare(accelerator, *args, **kwargs)
        self._origins[optimizer] = weakref.ref(accelerator), _site()
        return optimizer

    def iterate(self, iterate: Any, loader: Any) -> Iterator[Any]:
        if self._is_off or self._is_drawing:
            return iterate(loader)
        this = Pass(loader, (), None)
        iterator = self._batches(iterate, this)
        this.iterator = weakref.proxy(iterator)  # a `break` must close it
        return iterator

    def _batches(self, iterate: Any, this: Pass) -> Iterator[Any]:
        this.site, this.random_state = _site(), sys.modules["torch"].get_rng_state()
        if self._loop is None or not self._loop.trains_on(this):
            try:
                for batch in iterate(this.loader):
                    this.batches += 1
                    self._passes = [*(other for other in self._passes if other is not this), this]
                    yield batch
                    if self._loop is not None and self._loop.first_pass is this:
                        this.loader.end()
                        break
                else:
                    return
            finally:
                self._passes = [other for other in self._passes if other is not this]
        batches = self._loop.epoch(this)
        while True:
            self._is_drawing = True  # the loop iterates over the loader itself
            try:
                batch = next(batches, self)
            finally:
                self._is_drawing = False
            if batch is self:
                return
            yield batch

    def step(self, step: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        call = functools.partial(step, optimizer, *args, **kwargs)
        if self._is_off or not optimizer.gradient_state.sync_gradients or optimizer not in self._origins:
            return call()
        if self._loop is None:
            self._join(optimizer)
        if self._loop is not None and self._loop.owns(optimizer):
            return self._loop.step(optimizer, call)
        self._on_later_training()
        self._on_later_training = lambda: None
        return call()

    def after_loop(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        if self._loop is not None:
            self._loop.finish_if_left()
        return method(*args, **kwargs)

    def _join(self, optimizer: Any) -> None:
        trainer = getattr(sys.modules.get("transformers.trainer"), "Trainer", ())
        for frame, _ in traceback.walk_stack(None):
            if isinstance(owner := frame.f_locals.get("self"), trainer):
                refuse(f"{type(owner).__name__} has a training loop of its own, so it cannot join a swarm unedited")
        if not self._passes:  # perhaps a warm-up
            self._steps_without_loader += 1
            if self._steps_without_loader == PASSES_BEFORE_STOP:
                refuse(f"a loop with Accelerate joins only if it trains on a loader from `prepare`. {ADD_JOIN}")
            return
        check_versions(["accelerate"])
        from gossip.torch.trainers.accelerate_loop import AccelerateLoop

        accelerator, prepared_at = self._origins[optimizer]
        try:
            loop = AccelerateLoop(accelerator(), optimizer, self._passes, prepared_at)
        except SpecError as error:
            refuse(str(error))
        self._on_later_training = self._on_join()
        loop.join()
        self._loop = loop


def install_hooks(module: Any, watch: Watch) -> None:
    """Route the methods of `accelerate.accelerator`, and of the classes that it prepares, through `watch`."""
    loaders = sys.modules["accelerate.data_loader"]
    for cls, name, hook in (
        (module.Accelerator, "prepare", watch.prepare),
        (module.Accelerator, "prepare_optimizer", watch.prepare_optimizer),
        (module.Accelerator, "wait_for_everyone", watch.after_loop),
        (module.Accelerator, "end_training", watch.after_loop),
        (module.AcceleratedOptimizer, "step", watch.step),
        (loaders.DataLoaderShard, "__iter__", watch.iterate),
        (loaders.DataLoaderDispatcher, "__iter__", watch.iterate),
    ):
        with suppress(AttributeError):  # an old version is refused at its first step
            setattr(cls, name, _routed(getattr(cls, name), hook))


def _routed(method: Any, hook: Any) -> Any:
    @functools.wraps(method)
    def routed(*args: Any, **kwargs: Any) -> Any:
        return hook(method, *args, **kwargs)

    return routed


def _site() -> Site:
    return tuple((frame.f_code, line) for frame, line in traceback.walk_stack(sys._getframe(2)))
