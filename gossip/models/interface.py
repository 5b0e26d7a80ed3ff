"""The interface that a node needs of a model: initial parameters, loss with gradient, and evaluation.

`gossip.models.model` builds such models from layers. Any other class with these methods can be trained by the same
node: tests/sim/test_seam.py has one in thirty lines of NumPy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.optimizer import SEGMENT, TRAINED
from gossip.models.layout import Slot


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Loss and accuracy of a parameter vector on n samples. predictions: uint16[n], the likeliest class of each."""

    loss: float
    accuracy: float
    predictions: NDArray[np.uint16]
    scores: tuple[tuple[int, int, int], ...] = ()  # class, right, samples, where only this node has these samples
    common: tuple[float, float] | None = None  # accuracy and loss of the swarm's common model on the same samples
    balanced: float | None = None  # the balanced accuracy, where it was computed and the classes are skewed

    @staticmethod
    def of_all(parts: Sequence[Evaluation]) -> Evaluation:
        """The evaluation of all samples, from those of parts of them."""
        sizes = [len(part.predictions) for part in parts]
        loss = float(np.average([part.loss for part in parts], weights=sizes))
        accuracy = float(np.average([part.accuracy for part in parts], weights=sizes))
        return Evaluation(loss, accuracy, np.concatenate([part.predictions for part in parts]))


class FlatModel(Protocol):
    """A model over one flat vector of parameters, which it does not keep.

    x and gradient belong to the caller: float32[>= dim]. Numbers beyond dim are padding, which has to stay 0.

    Images are [n, height, width, channels] of uint8 pixels or float32 features, labels uint16[n].
    """

    @property
    def dim(self) -> int: ...

    def init(self, seed: int) -> NDArray[np.float32]:
        """Initial parameters, float32[dim]; the same on every node for the same seed."""

    def loss_and_grad(
        self,
        x: NDArray[np.float32],
        images: NDArray[Any],
        labels: NDArray[np.uint16],
        gradient: NDArray[np.float32],
    ) -> float:
        """The mean loss of these samples, finite or not. Overwrites `gradient` with d loss / dx."""

    def evaluate(self, x: NDArray[np.float32], images: NDArray[Any], labels: NDArray[np.uint16]) -> Evaluation: ...


@runtime_checkable
class Segmented(Protocol):
    """A model that says which parts of its vector are learnt, and which are running statistics."""

    @property
    def segments(self) -> NDArray[np.void]:
        """SEGMENT rows, as gossip.kernels.optimizer has them."""


@runtime_checkable
class Normalising(Protocol):
    """A model that may have batch normalisations."""

    @property
    def running_variances(self) -> Sequence[tuple[slice, slice]]:
        """Of each, where the vector has its running means, and their variances."""


@runtime_checkable
class Renormalising(Protocol):
    """A model whose batch normalisations can train with their running statistics."""

    def loss_and_grad_renormalised(
        self,
        x: NDArray[np.float32],
        images: NDArray[Any],
        labels: NDArray[np.uint16],
        gradient: NDArray[np.float32],
        strength: float = 1.0,
    ) -> float:
        """As `FlatModel.loss_and_grad`, with batch renormalisation."""


@runtime_checkable
class Deep(Protocol):
    """A model that may have hidden layers."""

    @property
    def layout(self) -> Mapping[str, Slot]:
        """All its arrays by name, in the order of the vector."""

    @property
    def hidden_weights(self) -> Sequence[Slot]:
        """The weight matrices that learn, but for the output layer's, in the order of the vector."""


@runtime_checkable
class Classifying(Protocol):
    """A model that may add a bias to the logit of each class."""

    @property
    def output_biases(self) -> Slot | None:
        """Where these are in the vector; None if the last layer has none."""

    @property
    def smoothing(self) -> float:
        """Of the labels."""

    def logits(self, x: NDArray[np.float32], images: NDArray[np.uint8]) -> NDArray[np.float32]:
        """The outputs before softmax: float32[n, classes]."""


@runtime_checkable
class Diagnosing(Protocol):
    """A model that can tell why its loss is not finite."""

    def where_it_broke(self, x: NDArray[np.float32], images: NDArray[Any], labels: NDArray[np.uint16]) -> str:
        """The first layer whose output is not finite on these samples, and why; part of a sentence."""


@runtime_checkable
class Layered(Protocol):
    """A model that shows its layers, so that `gossip.training.health` can check each."""

    @property
    def classes(self) -> int: ...

    @property
    def weights(self) -> Mapping[str, slice]:
        """Where the weights of each layer that learns are in the vector, by the layer's name."""

    def dead_shares(self) -> Mapping[str, float]:
        """By layer with ReLU, the share of its channels that were 0 for all of the last samples."""


@runtime_checkable
class Starting(Protocol):
    """A model that may not know the swarm's initial parameters: they may be in a file that this machine lacks."""

    @property
    def knows_start(self) -> bool:
        """Whether `init` returns the swarm's initial parameters."""


def knows_start(model: FlatModel) -> bool:
    """Whether the model's `init` returns the swarm's initial parameters; true for a model that does not say."""
    return model.knows_start if isinstance(model, Starting) else True


def variances_of(model: FlatModel) -> Sequence[tuple[slice, slice]]:
    """Of each batch normalisation, where the vector has its running means, and their variances."""
    return model.running_variances if isinstance(model, Normalising) else ()


def slots_of(model: FlatModel) -> Sequence[Slot]:
    """The arrays in the vector; none for a model that does not say."""
    return list(model.layout.values()) if isinstance(model, Deep) else ()


def hidden_weights_of(model: FlatModel) -> Sequence[Slot]:
    """The weight matrices of hidden layers that learn; none for a model that does not say."""
    return model.hidden_weights if isinstance(model, Deep) else ()


def segments_of(model: FlatModel) -> NDArray[np.void]:
    """SEGMENT rows of the model's vector; for a model that has none, one row: all of it is learnt."""
    return model.segments if isinstance(model, Segmented) else np.array([(0, model.dim, TRAINED)], SEGMENT)
