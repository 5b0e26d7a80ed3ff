"""Finds out what Keras does not tell a callback: the other callbacks, and the sizes of the data."""

import sys
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any

import keras

from gossip.loop.checks.loop_watch import caller_outside


@dataclass(frozen=True, slots=True)
class FitCall:
    """The running call of `fit`, or of the user's own loop around a `CallbackList`.

    Attributes:
        frame: Of that call.
        callbacks: All of them, in order.
        samples: For training; 0 if unknown, as is `held_out_samples`.
        first_epoch: The `initial_epoch`.
        callback_list: Which calls the callbacks; None if the user's code calls ours itself.
        epoch_iterator: Keras's source of batches; None in the user's own loop.
        batch_size: 0 unless the call or a DataLoader states it.
    """

    frame: FrameType
    callbacks: list[Any]
    samples: int
    held_out_samples: int
    first_epoch: int
    callback_list: Any = None
    epoch_iterator: Any = None
    batch_size: int = 0

    @classmethod
    def find(cls) -> FitCall:
        """Inspect the call from which a callback's `on_train_begin` was reached."""
        frame: FrameType | None = sys._getframe()
        while frame is not None and not isinstance(frame.f_locals.get("self"), keras.callbacks.CallbackList):
            frame = frame.f_back
        if frame is None or frame.f_back is None:
            return cls(caller_outside("keras."), [], 0, 0, 0)
        names = frame.f_back.f_locals
        samples, held_out = map(count_samples, (names.get("x"), names.get("val_x")))
        listed = frame.f_locals["self"]
        first_epoch, iterator = names.get("initial_epoch") or 0, names.get("epoch_iterator")
        batch_size = names.get("batch_size") or getattr(names.get("x"), "batch_size", None) or 0
        return cls(frame.f_back, listed.callbacks, samples, held_out, first_epoch, listed, iterator, int(batch_size))


def count_samples(data: Any) -> int:
    """Return the samples in arrays, a DataLoader, a PyDataset or a tf.data.Dataset; 0 if that is unknown.

    The last two count as if all batches were like the first.
    """
    with suppress(TypeError, IndexError, StopIteration, NotImplementedError):
        if hasattr(data, "batch_sampler"):
            return len(data.sampler if hasattr(data.sampler, "indices") else data.dataset)
        if isinstance(data, keras.utils.PyDataset):
            return len(data) * count_samples(data[0])
        if hasattr(data, "element_spec"):
            return len(data) * count_samples(next(iter(data)))
        first = data if hasattr(data, "shape") else keras.tree.flatten(data)[0]
        return int(getattr(first, "shape", (0,))[0])
    return 0
