"""The interface that a node needs of a model: initial parameters, loss with gradient, and evaluation.

`gossip.builtin.models.model` builds such models from layers. Any other class with these methods can be trained by the
same node: tests/sim/test_custom_model.py has an example in thirty lines of NumPy.

`FlatModel` is required, and the other protocols are optional capabilities.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.layout import Slot
from gossip.kernels.segments import SEGMENT, TRAINED
from gossip.node.evaluation import Evaluation


class FlatModel(Protocol):
    """A stateless model: the caller passes the parameters to each method as one flat vector `x`.

    x and gradient belong to the caller: float32[>= dim]. Numbers beyond dim are padding, which has to stay 0.

    Images are [n, height, width, channels] of uint8 pixels or float32 features, labels uint16[n].
    """

    @property
    def dim(self) -> int: ...

    def init(self, seed: int) -> NDArray[np.float32]:
        """Return initial parameters, float32[dim]; the same on every node for the same seed."""

    def loss_and_grad(
        self,
        x: NDArray[np.float32],
        images: NDArray[Any],
        labels: NDArray[np.uint16],
        gradient: NDArray[np.float32],
    ) -> float:
        """Return the mean loss of these samples, which may be non-finite. Overwrites `gradient` with d loss / dx."""

    def evaluate(self, x: NDArray[np.float32], images: NDArray[Any], labels: NDArray[np.uint16]) -> Evaluation: ...


@runtime_checkable
class HasSegments(Protocol):
    """A model that says which parts of its vector are learnt, and which are running statistics."""

    @property
    def segments(self) -> NDArray[np.void]:
        """The SEGMENT records (see gossip.builtin.kernels.optimizer) that divide the vector."""


@runtime_checkable
class HasRunningStatistics(Protocol):
    """A model that may have batch normalisations."""

    @property
    def running_variances(self) -> Sequence[tuple[slice, slice]]:
        """The slices of the running mean and the running variance of each batch normalisation."""


@runtime_checkable
class SupportsBatchRenormalisation(Protocol):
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


class LogitAdjustment(NamedTuple):
    """A member's correction for its class shares (training/logit_adjustment.py)."""

    ratios: NDArray[np.float32]  # [classes], above 0: the member's share of each class, divided by the swarm's
    weight: float  # of the adjusted loss, from 0 to below 1; the plain loss has the rest


@runtime_checkable
class SupportsLogitAdjustment(Protocol):
    """A classifier that can correct its gradient for a member's class shares."""

    @property
    def classes(self) -> int: ...

    def loss_and_grad_adjusted(
        self,
        x: NDArray[np.float32],
        images: NDArray[Any],
        labels: NDArray[np.uint16],
        gradient: NDArray[np.float32],
        adjustment: LogitAdjustment | None = None,
        renormalisation: float = 0.0,
    ) -> float:
        """As `FlatModel.loss_and_grad`, with logit adjustment and batch renormalisation. It returns the plain loss."""


@runtime_checkable
class HasStartRatios(Protocol):
    """A classifier that may continue another model, with other class shares."""

    @property
    def start_ratios(self) -> NDArray[np.float32] | None:
        """For each class, the factor from that model's probability to the real one, before normalising."""

    @property
    def classes(self) -> int: ...

    @property
    def added_labels(self) -> tuple[int, ...]:
        """The classes that the continued model did not have."""


@runtime_checkable
class HasBatchLoss(Protocol):
    """A model that can compute a batch's training loss without its gradient."""

    def batch_loss(
        self, x: NDArray[np.float32], images: NDArray[Any], labels: NDArray[np.uint16], scratch: NDArray[np.float32]
    ) -> float:
        """Return the loss of `FlatModel.loss_and_grad`. `scratch` has the size of a gradient, and is overwritten."""


@runtime_checkable
class HasHiddenLayers(Protocol):
    """A model that may have hidden layers."""

    @property
    def layout(self) -> Mapping[str, Slot]:
        """The position and shape of each parameter, by name and in the order of the vector."""

    @property
    def hidden_weights(self) -> Sequence[Slot]:
        """The trainable weight matrices, except the output layer's, in the order of the vector."""


@runtime_checkable
class HasOutputBiases(Protocol):
    """A model that may add a bias to the logit of each class."""

    @property
    def output_biases(self) -> Slot | None:
        """The position of the output biases in the vector, or None if the last layer has none."""

    @property
    def smoothing(self) -> float:
        """The amount of label smoothing."""

    def logits(self, x: NDArray[np.float32], images: NDArray[np.uint8]) -> NDArray[np.float32]:
        """Return the outputs before softmax: float32[n, classes]."""


@runtime_checkable
class KeepsLogits(Protocol):
    """A classifier whose probabilities can be calibrated."""

    def evaluate_with_logits(
        self, x: NDArray[np.float32], images: NDArray[Any], labels: NDArray[np.uint16]
    ) -> Evaluation:
        """As `FlatModel.evaluate`, with `logits`."""


@runtime_checkable
class CanDiagnoseNonFiniteLoss(Protocol):
    """A model that can tell why its loss is not finite."""

    def diagnose_non_finite(self, x: NDArray[np.float32], images: NDArray[Any], labels: NDArray[np.uint16]) -> str:
        """Describe the first layer whose output on these samples is not finite, for an error message."""


@runtime_checkable
class HasLayerDiagnostics(Protocol):
    """A model that exposes per-layer information for the diagnostics in `gossip.builtin.training.health`."""

    @property
    def classes(self) -> int: ...

    @property
    def weights(self) -> Mapping[str, slice]:
        """The slice of each trainable layer's weights, by layer name."""

    def dead_relu_fractions(self) -> Mapping[str, float]:
        """Return, for each ReLU layer, the fraction of channels that were 0 on all of the latest samples."""


@runtime_checkable
class MayLackInitialWeights(Protocol):
    """A model whose initial parameters may be unavailable, because this machine may lack their pretrained file."""

    @property
    def has_initial_weights(self) -> bool:
        """Whether `init` returns the swarm's initial parameters."""


def has_initial_weights(model: FlatModel) -> bool:
    """Return whether `model.init` gives the swarm's initial parameters. The default is True."""
    return model.has_initial_weights if isinstance(model, MayLackInitialWeights) else True


def running_statistic_slices(model: FlatModel) -> Sequence[tuple[slice, slice]]:
    """Return the slices of the running mean and the running variance of each batch normalisation."""
    return model.running_variances if isinstance(model, HasRunningStatistics) else ()


def parameter_slots(model: FlatModel) -> Sequence[Slot]:
    """Return the position and shape of each parameter, or nothing if the model exposes no layout."""
    return list(model.layout.values()) if isinstance(model, HasHiddenLayers) else ()


def hidden_weight_slots(model: FlatModel) -> Sequence[Slot]:
    """Return the trainable weight matrices of hidden layers, or nothing if the model exposes no layout."""
    return model.hidden_weights if isinstance(model, HasHiddenLayers) else ()


def model_segments(model: FlatModel) -> NDArray[np.void]:
    """Return the model's SEGMENT records. By default, the whole vector is one trainable segment."""
    return model.segments if isinstance(model, HasSegments) else np.array([(0, model.dim, TRAINED)], SEGMENT)


def evaluate_with_logits(
    model: FlatModel, x: NDArray[np.float32], images: NDArray[Any], labels: NDArray[np.uint16]
) -> Evaluation:
    """Evaluate, and keep the logits if the model can."""
    return (model.evaluate_with_logits if isinstance(model, KeepsLogits) else model.evaluate)(x, images, labels)
