"""Divides the inputs of `fit` among the members, by the claims of loop/streams/.

Where batches have indices, those are divided, and the others' batches are never loaded. Arrays that Keras
shuffles are left to batches.py.
"""

import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import keras

from gossip.keras.fit_call import FitCall
from gossip.keras.swarm import Swarm
from gossip.loop.callbacks.decisions import replaced
from gossip.loop.streams.reader import Reader, Stream


def divide_inputs(call: FitCall, swarm: Swarm, hooks: ExitStack) -> None:
    """Make Keras's source of batches yield only this member's, until `hooks` is closed.

    Raises:
        SpecError: If the inputs have rows that another member holds out.
    """
    if (adapter := getattr(call.epoch_iterator, "data_adapter", None)) is None:
        return
    inputs: Any = call.frame.f_locals.get("x")
    swarm.check_split(inputs.dataset if hasattr(inputs, "batch_sampler") else inputs)
    swarm.on_dataset(0, is_shared=True)
    if getattr(adapter, "_shuffle", False) is True:
        return
    loader = getattr(adapter, "_dataloader", None)
    if hasattr(adapter, "py_dataset"):
        _divide_py_dataset(adapter, swarm, hooks)
    elif loader is not None:
        from gossip.torch.streams import divide_batch_sampler, divide_stream, is_stream

        hooks.callback((divide_stream if is_stream(loader) else divide_batch_sampler)(loader, swarm))
    else:
        _divide_batches(call.epoch_iterator, swarm, hooks)


def _divide_py_dataset(adapter: Any, swarm: Swarm, hooks: ExitStack) -> None:
    dataset, enqueuer = adapter.py_dataset, adapter.enqueuer

    def all_indices(pass_number: int, *_: int) -> Iterable[int]:
        if dataset.num_batches is None:
            return itertools.count()
        indices = list(range(dataset.num_batches))
        if adapter.shuffle:
            random.Random(pass_number).shuffle(indices)
        return indices

    reader = Reader(Stream(open=all_indices, may_be_random=False), swarm.with_bulletin)

    def own_indices() -> Iterator[int]:
        return itertools.islice(reader.endless(), dataset.num_batches)

    def own_batches(_: Any) -> Iterator[Any]:
        return (adapter._standardize_batch(dataset[index]) for index in own_indices())

    def start_workers(send: Callable[[], None]) -> None:
        enqueuer.indices = own_indices()
        send()

    if enqueuer is not None:
        hooks.enter_context(replaced(enqueuer, "_send_py_dataset", start_workers))
    for method in ("_finite_generator", "_infinite_generator"):
        hooks.enter_context(replaced(adapter, method, own_batches))


def _divide_batches(epoch_iterator: Any, swarm: Swarm, hooks: ExitStack) -> None:
    adapter, all_batches = epoch_iterator.data_adapter, epoch_iterator._get_iterator
    stream = Stream(
        open=lambda *_: all_batches(),
        batch=getattr(adapter, "_batch_size", None) or 1,
        may_be_random=not hasattr(adapter, "_inputs"),
        is_repeatable=not hasattr(adapter, "generator"),
    )
    hooks.callback((reader := Reader(stream, swarm.with_bulletin)).close)

    def own_batches(_: Any) -> Iterator[Any]:
        yield from reader.epoch()
        if keras.backend.backend() == "tensorflow":  # whose training function expects the end of a tf.data iterator
            import tensorflow as tf

            raise tf.errors.OutOfRangeError(None, None, "End of sequence")

    hooks.enter_context(replaced(epoch_iterator, "_get_iterator", own_batches))
