"""Builds the nodes of a randomised fault test (trial.py), with each kind of trainer. All minimise a quadratic loss."""

import enum
from collections.abc import Callable
from contextlib import ExitStack

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.codec.interface import Vector
from gossip.kernels.blocks import BLOCK
from gossip.loop.model.user_model import UserModel
from gossip.sim.array_model import ArrayModel, ArrayTensors
from gossip.sim.quadratic import Quadratic, quadratic_data
from gossip.sim.user_loops import Score, UserLoop

CLASSES = 4
BATCH = 8
LEARNING_RATE = 0.002


class Kind(enum.Enum):
    """The trainer that all nodes of a test use. SMALL, MEDIUM and STREAMED are users' own training loops.

    These three names are size classes of the user's model (loop/model/limits.py); STREAMED is the largest. An
    `ArrayStore` holds a copy of the model in NumPy arrays, and a `DeviceStore` works on the user's tensors without a
    copy.
    """

    BUILT_IN = "built-in"  # the built-in trainer with an ArrayStore; models are downloaded in 8 bits
    SMALL = "small"  # a user's loop with the same store and download format
    MEDIUM = "medium"  # ArrayStore; models are downloaded as differences from the initial weights
    STREAMED = "streamed"  # DeviceStore; models are downloaded as low-precision differences

    @property
    def dim(self) -> int:
        """The number of parameters.

        48 blocks are enough for a download to take two messages, and for `DeviceStore` to scan the model in several
        slices.
        """
        return BLOCK * (16 if self in (Kind.BUILT_IN, Kind.SMALL) else 48)


class _SummedQuadratic(Quadratic):
    """Trains on the sum of the squares, so that the gradient is the derivative of the loss.

    The defence divides one by the other. With the mean, it would overestimate every update's harm by the factor `dim`.
    """

    def loss_and_grad(
        self, x: Vector, images: NDArray[np.uint8], labels: NDArray[np.uint16], gradient: Vector
    ) -> float:
        return self.dim * super().loss_and_grad(x, images, labels, gradient)


def built_in_trainer(number: int, momentum: float) -> Trainer:
    """Create the trainer of member `number`, whose shard holds a single class."""
    data = quadratic_data(CLASSES)
    spec = TrainSpec(batch=BATCH, learning_rate=LEARNING_RATE, warmup=0.0, momentum=momentum)
    shard_indices = np.flatnonzero(data.train_labels % CLASSES == number % CLASSES)
    return Trainer(spec, 1, _SummedQuadratic(Kind.BUILT_IN.dim, CLASSES), data, shard_indices, order_seed=number)


class ArrayLoop:
    """A user's training loop in NumPy: gradient descent on `x`. It tracks second moments for peers to average."""

    def __init__(self, kind: Kind, number: int) -> None:
        self._model = Quadratic(kind.dim, CLASSES)
        self._labels = np.array([number % CLASSES], np.uint16)
        self.x: Vector = self._model.init(1)
        self._second_moments, self._gradient = np.zeros((2, kind.dim), np.float32)
        self._on_step: Callable[[], None] = lambda: None
        is_streamed = kind is Kind.STREAMED
        model = UserModel(
            names=(f"x {kind.dim}",),
            tensors=ArrayTensors(self.x),
            second_moments=None if is_streamed else ArrayTensors(self._second_moments),
            loss=self._loss,
            device=ArrayModel(self.x, self._second_moments, is_asynchronous=number % 2 == 1) if is_streamed else None,
            differences=kind is not Kind.SMALL,
        )
        self.loop = UserLoop(model, self._hook, self._step, lambda: Score(self._loss()))

    def _hook(
        self, controls: Callable[[], tuple[float, float]], on_step: Callable[[], None], pairs: object
    ) -> ExitStack:
        self._on_step = on_step
        return ExitStack()

    def _loss(self) -> float:
        return self._model.loss_and_grad(self.x, np.zeros(0, np.uint8), self._labels, self._gradient)

    def _step(self, progress: float) -> None:
        self._loss()  # also writes `_gradient`
        self.x -= np.float32(LEARNING_RATE) * self._gradient
        self._second_moments += np.float32(0.1) * (np.square(self._gradient) - self._second_moments)
        self._on_step()
