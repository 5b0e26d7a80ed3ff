"""Reads and writes a model's variables between two batches of `fit`, wherever the backend holds their values."""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain, islice
from typing import Any

import keras
import numpy as np
from numpy.typing import NDArray

from gossip.arrays.gradients import sample_arrays, sampled_slices
from gossip.arrays.leaves import like
from gossip.errors import SpecError
from gossip.loop.sync.gradient_pairs import Sample
from gossip.platforms.signals import ctrl_c_deferred
from gossip.swarm.mixing.parts import Part


class Backend:
    """TensorFlow, whose variables always hold their values."""

    def __init__(self, model: Any) -> None:
        self._model = model
        if (replicas := getattr(getattr(model, "distribute_strategy", None), "num_replicas_in_sync", 1)) > 1:
            raise SpecError(
                f"the model is on {replicas} devices, but gossip.keras does not support tf.distribute; build it "
                "outside the strategy's scope, and run one member for each device"
            )

    def read(self, variable: Any) -> NDArray[Any]:
        """Return the values, which must be neither changed nor kept."""
        return np.asarray(variable.value.value())  # no copy on a CPU

    def sample(self, variable: Any, count: int) -> NDArray[np.float32]:
        """Return a copy of about `count` evenly spaced values, without fetching the others from a GPU."""
        stride = math.prod(variable.shape) // count | 1  # an odd one visits all columns of most layers
        return np.array(self._strided(variable, stride), np.float32)

    def _strided(self, variable: Any, stride: int) -> Any:
        if self.has_remote_parts(variable):
            return keras.ops.reshape(variable.value, [-1])[::stride]
        return self.read(variable).reshape(-1)[::stride]

    def start_sampling(self, variables: list[Any]) -> Sample:
        """Start to copy the same values of some variables each time. Only TensorFlow waits for its GPU."""
        parts = [
            (keras.ops.reshape(one.value, [-1]) if self.has_remote_parts(one) else self.read(one).reshape(-1))[where]
            for one, where in _with_slices(variables)
        ]
        values = np.concatenate([np.asarray(part, np.float32) for part in parts])
        return lambda: values

    def copy(self, variable: Any) -> Any:
        """Return a copy of the values on their device, for `write`."""
        return keras.ops.copy(variable.value)

    def peek(self, train_function: Callable[..., Any], on_batch: Callable[[Any], None], *args: Any) -> Any:
        """Call the training function of `fit`, and show `on_batch` the first batch that it gets."""
        batches = list(islice(args[0], self._model.steps_per_execution))
        if not batches:
            raise StopIteration  # as Keras's function does
        on_batch(batches[0])
        return train_function(batches)

    def view(self, variable: Any) -> NDArray[Any] | None:
        """Return the variable's own memory, if it may be changed in place."""
        return None

    def write(self, variable: Any, values: NDArray[Any]) -> None:
        variable.assign(values)

    def jax_array(self, variable: Any) -> Any:
        """Return the values if they are a JAX array, and otherwise None."""
        return None

    def has_remote_parts(self, variable: Any) -> bool:
        """Return whether `read` would copy the variable from a GPU, so that the next two methods are better."""
        return "GPU" in str(getattr(variable.value, "device", "")) and bool(variable.shape)

    def read_part(self, variable: Any, part: Part) -> NDArray[Any]:
        return np.asarray(variable.value.gather_nd(_coordinates(variable, part)))

    def write_part(self, variable: Any, part: Part, values: NDArray[Any]) -> None:
        variable.value.scatter_nd_update(_coordinates(variable, part), values)

    def wait(self, variable: Any) -> None:
        """Wait until the last step has computed the values."""

    def fill_variables(self) -> None:
        """Make the variables hold their values, so that Keras's own functions can read them."""

    def attached(self) -> AbstractContextManager[None]:
        """Return a context within which `write` reaches the next step of `fit`."""
        return nullcontext()


def _with_slices(variables: list[Any]) -> Iterator[tuple[Any, slice]]:
    return zip(variables, sampled_slices([math.prod(variable.shape) for variable in variables]), strict=True)


def _coordinates(variable: Any, part: Part) -> Any:
    """Return the indices of a part's values, int64[n, axes], computed on the device."""
    positions = keras.ops.reshape(keras.ops.add(part.starts[:, None], np.arange(part.width)), [-1])
    strides = np.cumprod([1, *variable.shape[:0:-1]])[::-1]
    return positions[:, None] // strides % np.array(variable.shape, np.int64)


class TorchBackend(Backend):
    def _strided(self, variable: Any, stride: int) -> Any:
        return variable.value.detach().reshape(-1)[::stride].float().cpu().numpy()

    def start_sampling(self, variables: list[Any]) -> Sample:
        import torch  # the other backends work without PyTorch

        from gossip.torch.values.transfers import Transfers, new_buffer

        parts = [one.value.detach().reshape(-1)[where] for one, where in _with_slices(variables)]
        values = torch.cat([part.to(parts[0].device, torch.float32) for part in parts])
        buffer, transfers = new_buffer(values.numel(), is_pinned=values.is_cuda), Transfers()
        transfers.download(values, buffer)
        has_arrived = transfers.fence()
        return lambda: buffer if has_arrived(False) else None

    def copy(self, variable: Any) -> Any:
        return variable.value.detach().clone()

    def read(self, variable: Any) -> NDArray[Any]:
        return keras.ops.convert_to_numpy(variable.value) if (view := self.view(variable)) is None else view

    def view(self, variable: Any) -> NDArray[Any] | None:
        tensor = variable.value.detach()
        return tensor.numpy() if tensor.is_cpu and tensor.is_contiguous() and variable.dtype != "bfloat16" else None


class JaxBackend(Backend):
    """During an epoch, `fit` empties the variables, and passes lists of their values from step to step.

    Reading a callback's `model` moves all values back, which is too slow for every step. So we use those lists. The
    model holds only copies of them, for its callbacks, so a write goes to both.
    """

    def __init__(self, model: Any) -> None:
        super().__init__(model)
        if keras.distribution.distribution() is not None or getattr(keras.config, "is_nnx_enabled", bool)():
            raise SpecError("gossip.keras supports neither keras.distribution nor NNX; run one member for each device")
        lists = {
            "trainable_variables": model.trainable_variables,
            "non_trainable_variables": model.non_trainable_variables,
            "optimizer_variables": getattr(getattr(model, "optimizer", None), "variables", []),
        }
        self._places = {id(variable): (name, n) for name in lists for n, variable in enumerate(lists[name])}
        self._names = [*lists, "metrics_variables"]  # in the order of a step's state
        self._next_state: dict[str, list[Any]] = {}  # the lists that `fit` will pass to its next step

    @contextmanager
    def attached(self) -> Iterator[None]:
        model = self._model
        plain_function = model.train_function

        def train_function(state: Any, batches: Any) -> Any:
            with ctrl_c_deferred():
                logs, state = plain_function(state, batches)
                state = tuple(map(list, state))
                self._next_state = dict(zip(self._names, state, strict=False))
                vars(model)["_jax_state"] = self._next_state  # which `fit` moves to the variables after Ctrl-C
            return logs, state

        model.train_function = train_function
        try:
            yield
        finally:
            self._next_state = {}
            if model.train_function is train_function:  # else the model was compiled again, after Ctrl-C
                model.train_function = plain_function

    def fill_variables(self) -> None:
        if not self._model._jax_state_synced:
            self._model.jax_state_sync()

    def read(self, variable: Any) -> NDArray[Any]:
        return np.asarray(self._value(variable))

    def write(self, variable: Any, values: NDArray[Any]) -> None:
        arrays, number = self._find(variable)
        if arrays is None:
            variable.assign(like(variable.value, values))
        else:
            arrays[number] = like(arrays[number], values)
            if next_arrays := self._next_state.get(self._places[id(variable)][0]):
                next_arrays[number] = arrays[number]

    def _strided(self, variable: Any, stride: int) -> Any:
        array = self._value(variable)
        is_on_cpu = all(device.platform == "cpu" for device in array.devices())  # where NumPy needs no compilation
        return (np.asarray(array) if is_on_cpu else array).reshape(-1)[::stride]

    def start_sampling(self, variables: list[Any]) -> Sample:
        return sample_arrays(list(map(self._value, variables)))

    def copy(self, variable: Any) -> Any:
        return self._value(variable).copy()

    def peek(self, train_function: Callable[..., Any], on_batch: Callable[[Any], None], *args: Any) -> Any:
        state, batches = args
        on_batch(first := next(batches))
        return train_function(state, chain([first], batches))

    def jax_array(self, variable: Any) -> Any:
        return None if (array := self._value(variable)).weak_type else array

    def wait(self, variable: Any) -> None:
        self._value(variable).block_until_ready()

    def _value(self, variable: Any) -> Any:
        arrays, number = self._find(variable)
        return variable.value if arrays is None else arrays[number]

    def _find(self, variable: Any) -> tuple[list[Any] | None, int]:
        """Return the list that holds a variable's values, or None if the variable does, and its number there."""
        name, number = self._places.get(id(variable), ("", 0))
        state = None if self._model._jax_state_synced else getattr(self._model, "_jax_state", None)
        return state.get(name) if state else None, number


def rank_count(model: Any) -> int:
    """Return the number of processes that train the model. Raises SpecError if they cannot be one member."""
    group = getattr(getattr(model, "ddp_model", None), "process_group", None)
    if group is None:
        return 1
    import torch.distributed as dist  # the other backends work without PyTorch

    if group.size() != dist.get_world_size():
        raise SpecError("the model is split across processes, but a swarm's member needs the whole model")
    return int(group.size())


def find_backend(model: Any) -> Backend:
    """Return the backend that Keras uses. Raises SpecError if it is not supported."""
    backends = {"jax": JaxBackend, "tensorflow": Backend, "torch": TorchBackend}
    if (name := keras.backend.backend()) not in backends:
        raise SpecError(f"Keras's backend is {name}: expected jax, tensorflow or torch; set KERAS_BACKEND")
    return backends[name](model)
