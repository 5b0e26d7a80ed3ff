"""Finds the variables of a Keras model and its optimizer that members exchange, and those that must be equal."""

from __future__ import annotations

import re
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
from gossip.loop.fingerprint import FLOAT_STORAGE, PROJECTIONS, FrozenTensor
from gossip.mixing.parts import Part

STATISTICS = ("moving_mean", "moving_variance")
ADAMS = keras.optimizers.Adam, keras.optimizers.Nadam, keras.optimizers.Lamb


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


class ModelVariables:
    """What a member exchanges. Raises SpecError if the model is not built, or has nothing to train.

    Attributes:
        backend: Reads and writes them.
        weights: The trained variables, and the running statistics of trainable layers.
        squares: Adam's second moments, if one optimizer has them for all trained variables.
        firsts: The first moments that go with them.
        momentum: Likewise SGD's momentum.
        frozen: Summaries of the variables that nothing changes, by name.
        settings: Of the layers, as far as the same weights would behave differently with others.
    """

    def __init__(self, model: Any) -> None:
        if not (model.weights and (model.built or all(layer.built for layer in model.layers))):
            raise SpecError(
                f"the model {model.name} is not built, so it has no weights yet; begin it with keras.Input(shape), or "
                "call it on one batch before fit()"
            )
        optimizers = find_optimizers(model)
        # TensorFlow would build it in the first step.
        if len(optimizers) == 1 and getattr(model, "optimizer", None) is not None and not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        self.backend = backend = find_backend(model)
        layers = _named_layers(model)
        has_trained = any(int(optimizer.iterations.numpy()) for optimizer in optimizers if optimizer.built)
        found = list(_named_variables(model, layers, has_trained))
        exchanged = [entry for entry in found if entry.is_exchanged]
        if not any(entry.variable.trainable for entry in exchanged):
            raise SpecError(f"the model {model.name} has no trainable weights; set trainable = True on some layers")
        self.weights = Variables([entry.name for entry in exchanged], [entry.variable for entry in exchanged], backend)
        self.frozen = {entry.name: _summary(backend.read(entry.variable)) for entry in found if entry.is_frozen}
        self.settings: dict[str, Any] = {}
        for name, layer in layers.items():
            self.settings |= _layer_settings(name, layer)
            if isinstance(layer, keras.layers.Normalization) and layer.built:  # its values may be constants
                constants = {part: keras.ops.convert_to_numpy(getattr(layer, part)) for part in ("mean", "variance")}
                self.frozen |= {f"{name}/{part}": _summary(values.ravel()) for part, values in constants.items()}
        adams = [optimizer for optimizer in optimizers if isinstance(optimizer, ADAMS)]
        self.firsts = self._moments(adams, "_momentums")
        self.squares = self._moments(adams, "_velocities") if self.firsts else None
        self.momentum = self._moments(optimizers, "momentums")

    def flush(self) -> None:
        """Move all edits to the model and its optimizer."""
        if self.squares is not None and self.firsts is not None:
            bound_squares(self.squares, self.firsts)
        for variables in filter(None, (self.weights, self.squares, self.momentum)):
            variables.flush()

    def _moments(self, optimizers: list[Any], attribute: str) -> Variables | None:
        """Return an optimizer's list of one variable for each trained one, in the order of `weights`."""
        trained = self.weights.variables[: self.weights.trained]
        for optimizer in optimizers:
            owners = map(id, getattr(optimizer, "_trainable_variables", ()))
            moments = dict(zip(owners, getattr(optimizer, attribute, ()), strict=False))
            if all(moments.get(id(variable)) is not None for variable in trained):
                names = list(map(str, range(len(trained))))
                return Variables(names, [moments[id(variable)] for variable in trained], self.backend)
        return None


def find_optimizers(model: Any) -> list[Any]:
    """Return the optimizers that make a model's steps, without wrappers. A custom model may hold several."""
    found = {id(value): value for value in vars(model).values() if isinstance(value, keras.Optimizer)}
    parts = (part for optimizer in found.values() for part in getattr(optimizer, "optimizers", [optimizer]))
    return [getattr(optimizer, "inner_optimizer", optimizer) for optimizer in parts]


class _Entry(NamedTuple):
    name: str
    variable: Any
    is_exchanged: bool
    is_frozen: bool  # a variable that is neither is a layer's own state, and stays local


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


def _named_variables(model: Any, layers: dict[str, Any], has_trained: bool) -> Iterator[_Entry]:
    """Yield the floating-point variables.

    One that a trainable layer does not train may be a constant, or that layer's own state. So it must be equal on all
    members only until they have trained.
    """
    owners = {
        id(variable): prefix
        for prefix, layer in layers.items()
        for variable in (*layer._trainable_variables, *layer._non_trainable_variables)
    }
    for variable in model.weights:
        prefix = owners.get(id(variable), next(iter(layers)))
        layer = layers[prefix]
        if "float" in variable.dtype and not isinstance(layer, keras.layers.Normalization):
            name = f"{prefix}/{re.sub(r'^variable_[0-9]+$', 'variable', variable.name)}"
            is_exchanged = variable.trainable or (layer.trainable and variable.name in STATISTICS)
            is_weight = not layer.trainable or any(variable is weight for weight in layer._trainable_variables)
            may_be_constant = not (has_trained or isinstance(layer, keras.layers.SpectralNormalization))
            yield _Entry(name, variable, is_exchanged, not is_exchanged and (is_weight or may_be_constant))


def _layer_settings(name: str, layer: Any) -> dict[str, Any]:
    if isinstance(layer, keras.layers.Rescaling):
        return {f"{name}.{key}": np.float32(getattr(layer, key)).tolist() for key in ("scale", "offset")}
    activation = getattr(getattr(layer, "activation", None), "__name__", "")
    return {f"{name}.activation": activation} if hasattr(keras.activations, activation) else {}


def _summary(values: NDArray[Any]) -> FrozenTensor:
    """Return the norm, and projections on outer products of random signs, whose squares estimate the norm's."""
    matrix = np.asarray(values, np.float32).reshape(-1, max(values.shape[-1:] or (1,)) or 1)
    rng = np.random.RandomState(0)  # its values are the same in all versions of NumPy
    rows, columns = (rng.choice(np.array([-1, 1], np.float32), (size, PROJECTIONS)) for size in matrix.shape)
    projections = (rows * (matrix @ columns)).sum(0)
    return FrozenTensor(FLOAT_STORAGE, np.array([np.linalg.norm(matrix), *projections], "<f4").tobytes())
