"""Streams a Keras model on the PyTorch backend, whose variables are tensors, as a PyTorch loop's model is streamed."""

from typing import Any, NamedTuple

from gossip.arrays.moments import LOWER_BOUND_FACTOR
from gossip.keras.variables import Variables
from gossip.swarm.mixing.device_model import DeviceModel


class _Moments(NamedTuple):
    """Implements `AdamMoments` for two of an optimizer's variables."""

    first: Any
    second: Any

    def first_moments(self) -> Any:
        return self.first.value

    def second_moments(self) -> Any:
        return self.second.value

    def lower_bound_factor(self) -> float:
        return LOWER_BOUND_FACTOR


def torch_model(weights: Variables, state: Any) -> DeviceModel:
    """Return the access to these variables, and to the moments of their `Exchanged`."""
    from gossip.torch.values.device import TorchModel  # the other backends work without PyTorch
    from gossip.torch.values.tensors import Tensors

    def find_moments() -> dict[Any, _Moments]:
        moments = map(_Moments, state.firsts.variables, state.squares.variables, strict=True)
        return {variable.value: pair for variable, pair in zip(weights.variables, moments, strict=False)}

    tensors = Tensors(lambda: [variable.value for variable in weights.variables], weights.trained)
    return TorchModel(tensors, weights.trained, state.squares and find_moments, weights.running_variances)
