"""Reads and writes the variables of a model's optimizers, for loop/saving/folder_checkpoint.py.

The learning rates stay as the program has made them, because its schedules set them again.
"""

from collections import Counter
from typing import Any

import keras
import numpy as np
from numpy.typing import NDArray

from gossip.arrays.saved_state import storable_copy
from gossip.keras.variables import ModelVariables
from gossip.loop.saving.folder_checkpoint import NamedArrays

PLATEAU_PREFIX = "plateau "


class SavedState:
    """Implements `OptimizerState`. The state of an optimizer that its first step builds is pending until then.

    Attributes:
        reductions: How often each ReduceLROnPlateau has lowered the rate, by its number. The progress cannot tell that.
    """

    def __init__(self, model: Any, variables: ModelVariables) -> None:
        self.reductions: Counter[int] = Counter()
        self._backend, self._flush = variables.backend, variables.flush
        self._inner = variables.optimizers
        held = [value for value in vars(model).values() if isinstance(value, keras.Optimizer)]
        self._optimizers = list({id(optimizer): optimizer for optimizer in held}.values())
        self._pending: dict[int, dict[str, NDArray[Any]]] = {}  # by the optimizer's number

    def arrays(self) -> NamedArrays:
        yield from [(f"{PLATEAU_PREFIX}{number}", np.array(count)) for number, count in self.reductions.items()]
        for number in range(len(self._optimizers)):
            if number in self._pending:
                yield from self._pending[number].items()
                continue
            for name, variable in self._variables(number).items():
                try:
                    values = storable_copy(self._backend.read(variable))
                except Exception:  # after an interrupted step, each backend has its own kinds
                    return
                yield name, values

    def restore(self, arrays: NamedArrays) -> None:
        for name, values in arrays:
            if name.startswith(PLATEAU_PREFIX):
                self.reductions[int(name.removeprefix(PLATEAU_PREFIX))] = int(values)
            elif (number := int(name.split()[0])) < len(self._optimizers):
                self._pending.setdefault(number, {})[name] = values
        self.write_pending()

    def write_pending(self) -> None:
        """Give the optimizers that are built their saved state, if it is whole and of their kind."""
        for number in [number for number in self._pending if self._optimizers[number].built]:
            saved, variables = self._pending.pop(number), self._variables(number)
            if saved.keys() == variables.keys():
                self._flush()  # or earlier edits of the moments would overwrite these
                for name, variable in variables.items():
                    self._backend.write(variable, saved.pop(name).astype(variable.dtype, copy=False))

    def _variables(self, number: int) -> dict[str, Any]:
        """Return an optimizer's variables by names that change with their places and shapes, and with its kind."""
        optimizer = self._optimizers[number]
        rates = {id(one._learning_rate) for one in (optimizer, *self._inner)}
        kind = "+".join(type(one).__name__ for one in self._inner)
        variables = [variable for variable in optimizer.variables if id(variable) not in rates]
        return {f"{number} {kind} {index} {one.dtype} {list(one.shape)}": one for index, one in enumerate(variables)}
