"""Optimizers as chains of small transforms, each with its own state: deflation, clipping, SGD, Muon, AdamW.

A transform is a pair (init, update), as in Optax. A chain calls its transforms in turn on the same step. Their state
arrays have names, which checkpoints use too. The arithmetic is in gossip.kernels.

`x` is the flat parameter vector. Exchanges may average SGD's momentum too, and a node that joins downloads the momentum
with the model.

With Adam, exchanges average only the second moments: averaging the first moments too makes training fail. A download
contains neither of Adam's moments, because its 8-bit values would round small second moments to 0, and Adam divides by
them. So both moments are reset whenever part of x is loaded from another node.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.kernels import muon as muon_kernels
from gossip.builtin.kernels import optimizer as kernels
from gossip.builtin.models.layout import Slot
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.deflation import Deflation
from gossip.swarm.mixing.second_moments import SecondMoments, lower_bound_factor

Vector = NDArray[np.float32]
State = dict[str, Vector]  # arrays by name; all except deflation's have the size of x

BETAS, EPSILON = (0.9, 0.999), 1e-8  # Adam's defaults, as in its paper
MUON_SIDE_MAX = 512  # limit on a matrix's shorter side; the cost grows with its cube, and is 0.2 s a step at 512


# Number of parameters that a transform updates in one go, which takes about 5 ms. The trainer handles exchanges between
# two such parts. An uninterrupted step over 125 million parameters takes 0.2 s, and each of an exchange's three stages
# would have to wait for such a step (analysis/bench/large.py measures two such nodes on a link of 100 Mbit/s).
PART_PARAMETERS_MAX = 1 << 22


class Step(NamedTuple):
    """The inputs of one optimizer step. A transform may change x and gradient."""

    segments: NDArray[np.void]  # (start, end, kind) ranges of x; the dtype is gossip.builtin.kernels.optimizer.SEGMENT
    parts: list[NDArray[np.void]]  # the same parameters except Muon's, at most PART_PARAMETERS_MAX at a time
    serve_exchanges: Callable[[], None]  # called between parts; may change x
    x: Vector
    gradient: Vector
    rate: float
    number: int  # the step number, counted from 1 since the state was last reset
    extra_decay: float = 0.0  # added to the weight decay of `sgd`

    def iter_parts(self) -> Iterator[NDArray[np.void]]:
        """Yield the parts in turn, for element-wise transforms. Calls `serve_exchanges` if there are several."""
        for part in self.parts:
            if len(self.parts) > 1:
                self.serve_exchanges()
            yield part


class Transform(NamedTuple):
    init: Callable[[int], State]  # length of x -> its state arrays, all 0
    update: Callable[[Step, State], None]


def chain(*transforms: Transform) -> Transform:
    """Return a transform that calls these in order. No two of them may use the same name for an array."""

    def init(length: int) -> State:
        return {name: array for transform in transforms for name, array in transform.init(length).items()}

    def update(step: Step, state: State) -> None:
        for transform in transforms:
            transform.update(step, state)

    return Transform(init, update)


def deflate(matrices: Sequence[Slot]) -> Transform:
    """Shrink the gradient of these weights along their steepest directions. Its state is that of `Deflation`."""
    deflation = Deflation(matrices)

    def update(step: Step, state: State) -> None:
        deflation.apply(step.gradient, state, step.number, step.serve_exchanges)

    return Transform(lambda length: deflation.init(), update)


def clip(max_norm: float) -> Transform:
    """Clip the gradient to this Euclidean norm. Running statistics are neither counted nor changed."""

    def update(step: Step, state: State) -> None:
        kernels.clip(step.segments, step.gradient, float(max_norm))

    return Transform(lambda length: {}, update)


def sgd(momentum: float, decay: float, is_nesterov: bool = False) -> Transform:
    """Gradient descent with momentum, heavy ball or Nesterov's. Its state is `momentum`."""

    def update(step: Step, state: State) -> None:
        for part in step.iter_parts():
            kernels.sgd(
                part,
                step.x,
                step.gradient,
                state["momentum"],
                float(step.rate),
                float(momentum),
                float(decay + step.extra_decay),
                is_nesterov,
            )

    return Transform(lambda length: {"momentum": zeros(length)}, update)


def muon(momentum: float, decay: float, matrices: Sequence[Slot]) -> Transform:
    """Muon for these weight matrices, which have a row for each output.

    It uses the `momentum` array of the `sgd` transform, which updates all other parameters.
    """
    rows = np.array([(slot.start, *_matrix_shape(slot)) for slot in matrices], muon_kernels.MATRIX)
    # Call the kernel with empty arrays, so that it is compiled here and not in the first step.
    muon_kernels.step(rows[:0], *np.zeros((3, 0), np.float32), 0.0, 0.0, 0.0)

    def update(step: Step, state: State) -> None:
        muon_kernels.step(
            rows, step.x, step.gradient, state["momentum"], float(step.rate), float(momentum), float(decay)
        )

    return Transform(lambda length: {}, update)


def _matrix_shape(weights: Slot) -> tuple[int, int]:
    return weights.shape[0], math.prod(weights.shape[1:])


def adamw(decay: float) -> Transform:
    """Adam with decoupled weight decay. Its state is `mean` and `square`: the gradient's first two moments."""

    def update(step: Step, state: State) -> None:
        for part in step.iter_parts():
            kernels.adamw(
                part,
                step.x,
                step.gradient,
                state["mean"],
                state["square"],
                step.number,
                float(step.rate),
                *BETAS,
                EPSILON,
                float(decay),
            )

    return Transform(lambda length: {name: zeros(length) for name in ("mean", "square")}, update)


def zeros(length: int) -> Vector:
    """Return float32 zeros whose memory is already written, so that the first step causes no page faults.

    With numpy.zeros, these faults would delay a large model's first step by seconds.
    """
    return np.full(length, 0, np.float32)


def build_chain(spec: TrainSpec, matrices: Sequence[Slot] = ()) -> Transform:
    """Build the optimizer that the spec asks for, without deflation. `matrices` are the weights that Muon updates."""
    transforms = [clip(spec.clip)] if spec.clip else []
    if spec.optimizer == "adamw":
        return chain(*transforms, adamw(spec.weight_decay))
    if matrices:
        transforms.append(muon(spec.momentum, spec.weight_decay, matrices))
    return chain(*transforms, sgd(spec.momentum, spec.weight_decay, is_nesterov=spec.optimizer in ("nesterov", "muon")))


def remove_slots(segments: NDArray[np.void], slots: Sequence[Slot]) -> NDArray[np.void]:
    """Return the segments with these slots removed. The slots must be in order, and each within one segment."""
    remaining = []
    for start, end, kind in segments.tolist():
        inner = [edge for slot in slots if start <= slot.start < end for edge in (slot.start, slot.end)]
        edges = [start, *inner, end]
        remaining += [(first, last, kind) for first, last in zip(edges[::2], edges[1::2], strict=True) if first < last]
    return np.array(remaining, segments.dtype)


def split_into_parts(segments: NDArray[np.void]) -> list[NDArray[np.void]]:
    """Split the segments into parts of at most PART_PARAMETERS_MAX parameters, in order. Most models have one."""
    if sum(int(row["end"] - row["start"]) for row in segments) <= PART_PARAMETERS_MAX:
        return [segments]
    parts: list[list[tuple[int, int, int]]] = [[]]
    capacity = PART_PARAMETERS_MAX
    for start, end, kind in segments.tolist():
        while start < end:
            count = min(capacity, end - start)
            parts[-1].append((start, start + count, kind))
            start = start + count
            capacity = capacity - count
            if capacity == 0:
                parts = [*parts, []]
                capacity = PART_PARAMETERS_MAX
    return [np.array(rows, segments.dtype) for rows in parts if rows]


class Optimizer:
    """An optimizer and its state, for one parameter vector. Checkpoints save all three attributes.

    Attributes:
        arrays: The state arrays that have the size of x, by name.
        local_arrays: The other state arrays, which exchanges never touch.
        updates: The number of steps since the state was reset.
    """

    def __init__(self, spec: TrainSpec, segments: NDArray[np.void], length: int, hidden: Sequence[Slot] = ()) -> None:
        """`length` is the padded size of x. `hidden` lists the hidden layers' weights, for Muon and deflation."""
        matrices = [slot for slot in hidden if spec.optimizer == "muon" and min(_matrix_shape(slot)) <= MUON_SIDE_MAX]
        self._chain = build_chain(spec, matrices)
        self._segments = segments
        self._parts = split_into_parts(remove_slots(segments, matrices))
        self._preconditioner = deflate(hidden) if spec.optimizer == "deflated" and hidden else chain()
        self.arrays = self._chain.init(length)
        self.local_arrays = self._preconditioner.init(length)
        self.updates = 0
        self.extra_decay = 0.0  # see `Step`; the trainer sets it

    def step(
        self,
        x: Vector,
        gradient: Vector,
        rate: float,
        serve_exchanges: Callable[[], None] = lambda: None,
        loss: float = 0.0,
        damping_factor_min: float = 1.0,
    ) -> None:
        """Update x in place. Deflation comes first, because damping and clipping must limit the actual step.

        Args:
            x: The parameters.
            gradient: Their gradient. It may be modified.
            rate: The learning rate.
            serve_exchanges: Called periodically during a long step. It may change x.
            loss: The batch's loss, for `damp`.
            damping_factor_min: The smallest damping factor; 1 disables damping.
        """
        self.updates += 1
        step = Step(self._segments, self._parts, serve_exchanges, x, gradient, rate, self.updates, self.extra_decay)
        self._preconditioner.update(step, self.local_arrays)
        if damping_factor_min < 1.0:
            self.damp(gradient, loss, rate, damping_factor_min)
        self._chain.update(step, self.arrays)

    def damp(self, gradient: Vector, loss: float, rate: float, damping_factor_min: float) -> None:
        """Scale the gradient down in place, so that the predicted decrease of the loss does not far exceed the loss.

        The factor is 1 / (1 + rate |gradient|^2 / (2 loss)), but at least `damping_factor_min`. This is the step size
        of Orvieto & Xiao 2024 (NGN, arXiv 2407.04358). Adam is not damped, since its steps are bounded anyway.
        """
        if self.has_second_moments or loss <= 0.0:
            return
        norm = float(kernels.clip(self._segments, gradient, math.inf))  # clipping at infinity only measures the norm
        factor = max(damping_factor_min, 1 / (1 + rate * norm * norm / (2 * loss)))
        kernels.clip(self._segments, gradient, factor * norm)

    @property
    def momentum(self) -> Vector | None:
        """The momentum buffer, which joining nodes download and exchanges may average; None if there is none."""
        return self.arrays.get("momentum")

    @property
    def has_second_moments(self) -> bool:
        return "square" in self.arrays

    @property
    def second_moments(self) -> SecondMoments | None:
        """Adam's second moments, for exchanges; None with another optimizer, or before the first step."""
        if not self.has_second_moments or not self.updates:
            return None
        return SecondMoments(self.arrays["square"], self.arrays["mean"], lower_bound_factor(BETAS, self.updates))

    def on_model_loaded(self) -> None:
        """Reset Adam's moments after part of x was loaded from another node, since downloads omit them."""
        if self.momentum is None and self.updates:
            self.updates = 0
            for array in self.arrays.values():
                array[:] = 0
