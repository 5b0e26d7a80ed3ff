"""Finds the variables of a Keras model and its optimizer that members exchange, and those that must be equal."""

import math
import re
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import keras
import numpy as np
from numpy.typing import NDArray

from gossip.arrays.layout import FlatLeaves
from gossip.arrays.moments import bound_squares
from gossip.errors import SpecError
from gossip.keras.backends import Backend, find_backend
from gossip.keras.settings import ADAPT_ADVICE, layer_settings, normalization_summaries, summary
from gossip.loop.checks.guards import SAMPLE_SIZE
from gossip.loop.checks.local_state import LocalState
from gossip.loop.model.frozen_part import mask_bits
from gossip.loop.model.mirror import Vector
from gossip.swarm.mixing.parts import Part

STATISTICS = ("moving_mean", "moving_variance")
ADAMS = keras.optimizers.Adam, keras.optimizers.Nadam, keras.optimizers.Lamb
# The search for frozen variables that change follows steps 1, 2, 4, 8 and so on, and else takes this share of the time.
SEARCH_TIME_SHARE = 0.01
CHANGE_MIN = 1e-5  # relative; assigning a variable its own value again may cause smaller rounding errors
LOCAL_WARNING = (
    "another member has other values in the model's non-trainable weights: {names}. gossip does not exchange these, so "
    "the averaged weights may not work with this member's values. Give all members the same values, with one seed or "
    "one file, and do not compute them from each member's own data"
)


class Variables(FlatLeaves):
    """Named variables as one flat vector. Edits reach them with `flush`."""

    def __init__(self, names: list[str], variables: list[Any], backend: Backend) -> None:
        super().__init__(names, {number: tuple(variable.shape) for number, variable in enumerate(variables)})
        self.variables = [variables[number] for number in self._numbers]
        self._backend = backend
        self._viewed: set[int] = set()  # edited in place

    def dtype(self, index: int) -> np.dtype[Any]:
        return np.dtype(self.variables[index].dtype)

    def check(self) -> None:
        """Do nothing: Keras does not replace variables during `fit`."""

    def wait(self) -> None:
        self._backend.wait(self.variables[0])

    def edit(self, index: int, keeps_values: bool = True) -> NDArray[Any]:
        if index not in self._edited and (view := self._backend.view(self.variables[index])) is not None:
            self._edited[index] = view.reshape(-1)
            self._viewed.add(index)
        return super().edit(index, keeps_values)

    def flush(self) -> None:
        for index in self._edited.keys() - self._viewed:
            self._backend.write(self.variables[index], self._edited[index].reshape(self.shapes[index]))
        self._edited = {}
        self._viewed, self._private = set(), set()

    def jax_array(self, index: int) -> Any:
        return None if index in self._edited else self._backend.jax_array(self.variables[index])

    def replace(self, index: int, array: Any) -> None:
        self._backend.write(self.variables[index], array)
        self._private.add(index)

    def read_part(self, part: Part) -> NDArray[Any]:
        variable = self.variables[part.tensor]
        if part.tensor in self._edited or not self._backend.has_remote_parts(variable):
            return super().read_part(part)
        return self._backend.read_part(variable, part)

    def write_part(self, part: Part, new: NDArray[Any]) -> None:
        variable = self.variables[part.tensor]
        if part.tensor in self._edited or not self._backend.has_remote_parts(variable):
            super().write_part(part, new)
        else:
            self._backend.write_part(variable, part, new.astype(self.dtype(part.tensor), copy=False))

    def _values(self, index: int) -> NDArray[Any]:
        return self._backend.read(self.variables[index])


class Exchanged(NamedTuple):
    """The variables that members exchange at one time. Implements `AveragedState`.

    Attributes:
        weights: The trained variables, those that change in another way, and the running statistics.
        squares: Adam's second moments, if one optimizer has them for all trained variables.
        firsts: The first moments that go with them.
        momentum: Likewise SGD's momentum.
    """

    weights: Variables
    squares: Variables | None
    firsts: Variables | None
    momentum: Variables | None

    def flush(self) -> None:
        if self.squares is not None and self.firsts is not None:
            bound_squares(self.squares, self.firsts)
        for variables in filter(None, (self.weights, self.squares, self.momentum)):
            variables.flush()


class ModelVariables:
    """What a member exchanges and compares. Raises SpecError if the model is not built, or has nothing to train.

    A non-trainable variable is exchanged once it changes, as a moving average or a codebook does. A mask says which
    ones have; see loop/model/frozen_part.py.

    Attributes:
        backend: Reads and writes them.
        optimizers: As from `find_optimizers`.
        weights: As in `Exchanged`, at the start of a run, as are `squares`, `firsts` and `momentum`.
        frozen: Summaries of the variables that must be equal when a member joins, by name.
        settings: Of the layers, as far as the same weights would behave differently with others.
        advice: For the names in those two that `adapt` sets.
        local_state: The variables that are compared during the run.
        full_mask: Has a bit for each variable that could change.
    """

    def __init__(self, model: Any) -> None:
        if not (model.weights and (model.built or all(layer.built for layer in model.layers))):
            raise SpecError(
                f"the model {model.name} is not built, so it has no weights yet; begin it with keras.Input(shape), or "
                "call it on one batch before fit()"
            )
        self.backend = backend = find_backend(model)
        self.optimizers = optimizers = find_optimizers(model)
        # TensorFlow would build it in the first step.
        if len(optimizers) == 1 and getattr(model, "optimizer", None) is not None and not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        layers = _named_layers(model)
        found = list(_named_variables(model, layers))
        self._exchanged = [entry for entry in found if entry.is_exchanged]
        if not any(entry.variable.trainable for entry in self._exchanged):
            raise SpecError(f"the model {model.name} has no trainable weights; set trainable = True on some layers")
        others = _with_unique_names([entry for entry in found if not entry.is_exchanged])
        floats = [entry for entry in others if "float" in entry.variable.dtype]
        bits = mask_bits(len(floats))
        self.full_mask = sum(set(bits))
        self._watched = [
            _Watched(entry, bit, backend.sample(entry.variable, SAMPLE_SIZE))
            for entry, bit in zip(floats, bits, strict=True)
        ]
        self._changed_mask = self._searches = 0
        self._next_search_at = 0.0
        self._zeros: dict[tuple[str, int], Any] = {}  # stand for the moments of variables that no optimizer trains
        self._layouts: dict[int, Exchanged] = {}  # by mask
        self.weights, self.squares, self.firsts, self.momentum = self.exchanged(0)
        # A layer's own state may have changed in earlier training, so it cannot be a reason to refuse a member then.
        has_trained = any(steps_made(optimizer) for optimizer in optimizers if optimizer.built)
        compared = [entry for entry in others if entry.is_weight or not has_trained]
        self.frozen = {entry.name: summary(backend.read(entry.variable)) for entry in compared}
        self.frozen |= (normalizations := normalization_summaries(layers))
        self.settings, adapted = layer_settings(layers)
        self.advice = dict.fromkeys([*normalizations, *adapted], ADAPT_ADVICE)
        self.local_state = _OwnState([entry for entry in others if not entry.is_weight], backend)

    def exchanged(self, mask: int) -> Exchanged:
        """Return what members exchange once the variables in `mask` have changed."""
        if mask not in self._layouts:
            entries = self._exchanged + [watched.entry for watched in self._watched if watched.bit & mask]
            weights = Variables([entry.name for entry in entries], [entry.variable for entry in entries], self.backend)
            adams = [optimizer for optimizer in self.optimizers if isinstance(optimizer, ADAMS)]
            firsts = self._moments(weights, adams, "_momentums")
            squares = self._moments(weights, adams, "_velocities") if firsts else None
            momentum = self._moments(weights, self.optimizers, "momentums")
            self._layouts[mask] = Exchanged(weights, squares, firsts, momentum)
            if mask:
                self.local_state.keep_only_integers()
        return self._layouts[mask]

    def names_in(self, mask: int) -> list[str]:
        return [watched.entry.name for watched in self._watched if watched.bit & mask]

    def changed_mask(self, exchanged: int, is_due: bool = False) -> int:
        """Return the mask of the non-trainable variables that have changed, apart from those in `exchanged`.

        Once one has, all that differ at all are added, because each new mask makes all members reconnect.
        """
        self._searches += 1
        started_at = time.perf_counter()
        if is_due or self._searches.bit_count() == 1 or started_at > self._next_search_at:
            changes = [(one.bit, one.change(self.backend)) for one in self._watched if not one.bit & exchanged]
            if any(change > CHANGE_MIN for _, change in changes):
                self._changed_mask |= sum({bit for bit, change in changes if change})
            self._next_search_at = started_at + (time.perf_counter() - started_at) / SEARCH_TIME_SHARE
        return self._changed_mask & ~exchanged

    def sample_weights(self, count: int) -> Vector:
        """Return about `count` values of each trained variable."""
        self.flush()
        trained = self.weights.variables[: self.weights.trained]
        return np.concatenate([self.backend.sample(variable, count) for variable in trained])

    def flush(self) -> None:
        """Move all edits to the model and its optimizer."""
        for layout in self._layouts.values():
            layout.flush()

    def _moments(self, weights: Variables, optimizers: list[Any], attribute: str) -> Variables | None:
        """Return an optimizer's list of one variable for each trained one, in the order of `weights`."""
        trained = weights.variables[: weights.trained]
        for optimizer in optimizers:
            owners = map(id, getattr(optimizer, "_trainable_variables", ()))
            moments = dict(zip(owners, getattr(optimizer, attribute, ()), strict=False))
            if all(moments.get(id(variable)) is not None for variable in trained if variable.trainable):
                found = [moments[id(one)] if one.trainable else self._zeros_for(attribute, one) for one in trained]
                return Variables(list(map(str, range(len(trained)))), found, self.backend)
        return None

    def _zeros_for(self, attribute: str, variable: Any) -> Any:
        if (key := (attribute, id(variable))) not in self._zeros:
            self._zeros[key] = keras.Variable("zeros", variable.shape, variable.dtype, trainable=False)
        return self._zeros[key]


class _OwnState(LocalState):
    """The non-trainable variables of trainable layers, while they are not exchanged."""

    def __init__(self, entries: list[_Entry], backend: Backend) -> None:
        self._backend = backend
        self._integers = {entry.name: entry.variable for entry in entries if "float" not in entry.variable.dtype}
        # Floats count with their first values, since those that change are about to be exchanged.
        self._floats = {entry.name: backend.sample(entry.variable, SAMPLE_SIZE) for entry in entries}
        super().__init__(self._floats, self._samples, LOCAL_WARNING)

    def keep_only_integers(self) -> None:
        """Leave out the floats. The sketch gets shorter, so it is not compared with peers' earlier ones."""
        self._floats = {}
        super().__init__(self._integers, self._samples, LOCAL_WARNING)

    def _samples(self) -> dict[str, Vector]:
        return self._floats | {name: self._backend.sample(one, SAMPLE_SIZE) for name, one in self._integers.items()}


def steps_made(optimizer: Any) -> int:
    """Return the batches that an optimizer has seen. With accumulation, its `iterations` counts fewer."""
    return int(keras.ops.convert_to_numpy(optimizer._iterations))


def find_optimizers(model: Any) -> list[Any]:
    """Return the optimizers that make a model's steps, without wrappers. A custom model may hold several."""
    found = {id(value): value for value in vars(model).values() if isinstance(value, keras.Optimizer)}
    parts = (part for optimizer in found.values() for part in getattr(optimizer, "optimizers", [optimizer]))
    return [getattr(optimizer, "inner_optimizer", optimizer) for optimizer in parts]


class _Entry(NamedTuple):
    name: str
    variable: Any
    is_exchanged: bool
    is_weight: bool  # else it is a trainable layer's constant, or that layer's own state


class _Watched(NamedTuple):
    entry: _Entry
    bit: int
    first_sample: Vector

    def change(self, backend: Backend) -> float:
        """Return the largest change of a sampled value, relative to the largest value. Infinities are left out."""
        sample, first = (
            np.nan_to_num(values, posinf=0, neginf=0)
            for values in (backend.sample(self.entry.variable, SAMPLE_SIZE), self.first_sample)
        )
        return float(abs(sample - first).max()) / max(float(abs(sample).max()), 1e-30)


def _with_unique_names(entries: list[_Entry]) -> list[_Entry]:
    counts: Counter[str] = Counter()
    unique = []
    for entry in entries:
        unique.append(entry._replace(name=f"{entry.name}_{counts[entry.name]}") if counts[entry.name] else entry)
        counts[entry.name] += 1
    return unique


def _named_layers(model: Any) -> dict[str, Any]:
    """Name the layers by their classes, in the order of the model.

    Keras's own names depend on how many layers the process has made, so they may differ between members.
    """
    counts: Counter[str] = Counter()
    layers: dict[int, tuple[str, Any]] = {}

    def visit(layer: Any) -> None:
        if id(layer) not in layers:
            kind = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", type(layer).__name__).lower()
            layers[id(layer)] = f"{kind}_{counts[kind]}" if counts[kind] else kind, layer
            counts[kind] += 1
            for part in layer._layers:
                visit(part)

    visit(model)
    return dict(layers.values())


def _named_variables(model: Any, layers: dict[str, Any]) -> Iterator[_Entry]:
    """Yield the variables on which the model's answers depend.

    That leaves out counters, the state of a stateful RNN, and the vector of spectral normalisation, which converges by
    itself. settings.py sees to `Normalization`.
    """
    left_out = keras.layers.Normalization, keras.layers.RNN, keras.layers.SpectralNormalization
    owners = {
        id(variable): prefix
        for prefix, layer in layers.items()
        for variable in (*layer._trainable_variables, *layer._non_trainable_variables)
    }
    for variable in model.weights:
        prefix = owners.get(id(variable), next(iter(layers)))
        layer = layers[prefix]
        name = f"{prefix}/{re.sub(r'^variable_[0-9]+$', 'variable', variable.name)}"
        is_float = "float" in variable.dtype
        is_exchanged = is_float and (variable.trainable or (layer.trainable and variable.name in STATISTICS))
        is_trained = any(variable is weight for weight in layer._trainable_variables)
        is_state = isinstance(layer, left_out) and not is_trained
        if is_exchanged or (not is_state and math.prod(variable.shape) > (0 if is_float else 1)):
            yield _Entry(name, variable, is_exchanged, is_trained or not layer.trainable)
