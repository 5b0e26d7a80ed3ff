"""Makes members draw different batches, and shows their first ones to the guards of loop/checks/guards.py."""

import hashlib
import random
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import keras
import numpy as np
from numpy.typing import NDArray

from gossip.keras.swarm import Swarm

VALUES_MAX = 1 << 18  # of each array, for a checksum or a root mean square


def shuffle_differently(epoch_iterator: Any, key: bytes) -> None:
    """Give this member its own order of samples. Keras 3.16 seeds its shuffling only with the number of the epoch."""
    adapter: Any = getattr(epoch_iterator, "data_adapter", None)
    is_shuffled = getattr(adapter, "_shuffle", False) or getattr(adapter, "shuffle", False)
    if is_shuffled and isinstance(getattr(adapter, "_epoch", None), int):
        adapter._epoch += int.from_bytes(key[:4]) >> 2  # TensorFlow needs an int32
        if hasattr(epoch_iterator, "_distributed_dataset"):  # which has the old seed built in
            distribute = epoch_iterator._distribute_strategy.experimental_distribute_dataset
            epoch_iterator._distributed_dataset = distribute(adapter.get_tf_dataset())


def reseed(key: bytes) -> None:
    """Mix the member's key into the global generators, from which loaders and older versions of Keras shuffle."""
    keras.utils.set_random_seed(int.from_bytes(hashlib.sha256(key + repr(random.random()).encode()).digest()[:3]))


@contextmanager
def watched_batches(model: Any, swarm: Swarm) -> Iterator[None]:
    """Report the size of the first inputs, and the second batch's checksum unless it equals the first one's."""
    plain_function = model.train_function
    checksums: list[int] = []

    def on_batch(batch: Any) -> None:
        arrays = _arrays(batch)
        checksums.append(zlib.crc32(b"".join(array.tobytes() for array in arrays)))
        if len(checksums) == 1:
            inputs = _arrays(batch[0]) if isinstance(batch, tuple | list) else arrays
            swarm.on_inputs(_rms(inputs[0]) if inputs else 0.0)
        elif checksums[0] != checksums[1]:
            swarm.on_batch(checksums[1])

    def train_function(*args: Any) -> Any:
        return swarm.backend.peek(plain_function, on_batch, *args) if len(checksums) < 2 else plain_function(*args)

    model.train_function = train_function
    try:
        yield
    finally:
        if model.train_function is train_function:  # else the model was compiled again, after Ctrl-C
            model.train_function = plain_function


def _arrays(batch: Any) -> list[NDArray[Any]]:
    """Return the first values of each dense array of numbers."""
    arrays = []
    for leaf in (leaf for leaf in keras.tree.flatten(batch) if hasattr(leaf, "shape")):
        with suppress(TypeError, ValueError, RuntimeError):  # for some sparse and ragged tensors
            arrays.append(keras.ops.convert_to_numpy(leaf).reshape(-1)[:VALUES_MAX])
    return [array for array in arrays if array.size and array.dtype.kind not in "OSU"]


def _rms(inputs: NDArray[Any]) -> float:
    """Return 0 for integers other than pixels, which are probably tokens."""
    is_measure = "float" in inputs.dtype.name or inputs.dtype == np.uint8
    return float(np.sqrt(np.square(inputs.astype(np.float64)).mean())) if is_measure else 0.0
