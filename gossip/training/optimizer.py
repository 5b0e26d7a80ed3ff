"""Optimizers as chains of small links, each with its own state: deflation, clipping, SGD, Muon, AdamW.

A link is a pair (init, update). A chain calls its links in turn on the same step. Their state arrays have names, which
are also the names in a checkpoint. The arithmetic is in gossip.kernels.

Exchanges may average the momentum, and a joining node is given it. Of Adam's moments they average the second only:
averaging the first one too destroyed training in three of three runs. Neither is given to a joining node. In the 8 bits
of a fragment small second moments would become 0 next to larger ones, and a step divides by them. So both begin at 0
again whenever part of x is loaded from another node.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.kernels import muon as muon_kernels
from gossip.kernels import optimizer as kernels
from gossip.mixing.second_moments import SecondMoments, least
from gossip.models.layout import Slot
from gossip.spec.sections import TrainSpec
from gossip.training.deflation import Deflation

Vector = NDArray[np.float32]
State = dict[str, Vector]  # by name; but for deflation's, each is as long as x

BETAS, EPSILON = (0.9, 0.999), 1e-8  # of Adam, as in its paper
MUON_SIDE_MAX = 512  # the shorter side of a matrix; the cost grows with its cube, and is 0.2 s a step here


# Parameters that a link updates at once, in some 5 ms. Between two parts the trainer serves exchanges: a whole step
# over 125 million parameters takes 0.2 s, and an exchange had to wait for the end of three (analysis/bench/large.py
# measures two nodes with such a model on a connection of 100 mbit/s).
PART = 1 << 22


class Step(NamedTuple):
    """One step, as a link sees it. The link may change x and gradient."""

    segments: NDArray[np.void]  # SEGMENT rows of gossip.kernels.optimizer
    parts: list[NDArray[np.void]]  # the same parameters but for Muon's, at most PART at a time
    meanwhile: Callable[[], None]  # called between parts; may change x
    x: Vector
    gradient: Vector
    rate: float
    number: int  # counts from 1 since the state was empty

    def by_parts(self) -> Iterator[NDArray[np.void]]:
        """The parts in turn, for element-wise links. Calls `meanwhile` if there are several."""
        for part in self.parts:
            if len(self.parts) > 1:
                self.meanwhile()
            yield part


class Transform(NamedTuple):
    init: Callable[[int], State]  # length of x -> its state arrays, all 0
    update: Callable[[Step, State], None]


def chain(*transforms: Transform) -> Transform:
    """A link that calls these in order. No two of them may use the same name for an array."""

    def init(length: int) -> State:
        return {name: array for transform in transforms for name, array in transform.init(length).items()}

    def update(step: Step, state: State) -> None:
        for transform in transforms:
            transform.update(step, state)

    return Transform(init, update)


def deflate(matrices: Sequence[Slot]) -> Transform:
    """Shorten the gradient of these weights along their steepest directions. Its state is that of `Deflation`."""
    deflation = Deflation(matrices)

    def update(step: Step, state: State) -> None:
        deflation.apply(step.gradient, state, step.number, step.meanwhile)

    return Transform(lambda length: deflation.init(), update)


def clip(max_norm: float) -> Transform:
    """Scale the gradient down to this Euclidean length if it is longer. Running statistics neither count nor change."""

    def update(step: Step, state: State) -> None:
        kernels.clip(step.segments, step.gradient, float(max_norm))

    return Transform(lambda length: {}, update)


def sgd(momentum: float, decay: float, is_nesterov: bool = False) -> Transform:
    """Gradient descent with momentum, heavy ball or Nesterov's. Its state is `momentum`."""

    def update(step: Step, state: State) -> None:
        for part in step.by_parts():
            kernels.sgd(
                part,
                step.x,
                step.gradient,
                state["momentum"],
                float(step.rate),
                float(momentum),
                float(decay),
                is_nesterov,
            )

    return Transform(lambda length: {"momentum": zeros(length)}, update)


def muon(momentum: float, decay: float, matrices: Sequence[Slot]) -> Transform:
    """Muon for these weights, with a row for each output. Its state is `momentum`, which `sgd` shares for the rest."""
    rows = np.array([(slot.start, *_matrix_shape(slot)) for slot in matrices], muon_kernels.MATRIX)
    muon_kernels.step(rows[:0], *np.zeros((3, 0), np.float32), 0.0, 0.0, 0.0)  # compiles now, not in the first step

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
        for part in step.by_parts():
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
    """float32[length] of zeros, written now, so that the first step does not wait for the system to provide memory.

    After numpy.zeros it waited up to 2.5 s with 125 million parameters.
    """
    return np.full(length, 0, np.float32)


def build_chain(spec: TrainSpec, matrices: Sequence[Slot] = ()) -> Transform:
    """The optimizer that the spec asks for, but for deflation. matrices: the weights that Muon updates."""
    transforms = [clip(spec.clip)] if spec.clip else []
    if spec.optimizer == "adamw":
        return chain(*transforms, adamw(spec.weight_decay))
    if matrices:
        transforms.append(muon(spec.momentum, spec.weight_decay, matrices))
    return chain(*transforms, sgd(spec.momentum, spec.weight_decay, is_nesterov=spec.optimizer in ("nesterov", "muon")))


def remove_slots(segments: NDArray[np.void], slots: Sequence[Slot]) -> NDArray[np.void]:
    """What is left of the segments without these slots, which are in order and each within one segment."""
    remaining = []
    for start, end, kind in segments.tolist():
        inner = [edge for slot in slots if start <= slot.start < end for edge in (slot.start, slot.end)]
        edges = [start, *inner, end]
        remaining += [(first, last, kind) for first, last in zip(edges[::2], edges[1::2], strict=True) if first < last]
    return np.array(remaining, segments.dtype)


def split_into_parts(segments: NDArray[np.void]) -> list[NDArray[np.void]]:
    """The segments cut into parts of at most PART parameters, in the same order; one part for most models."""
    if sum(int(row["end"] - row["start"]) for row in segments) <= PART:
        return [segments]
    parts: list[list[tuple[int, int, int]]] = [[]]
    capacity = PART
    for start, end, kind in segments.tolist():
        while start < end:
            count = min(capacity, end - start)
            parts[-1].append((start, start + count, kind))
            start, capacity = start + count, capacity - count
            if capacity == 0:
                parts, capacity = [*parts, []], PART
    return [np.array(rows, segments.dtype) for rows in parts if rows]


class Optimizer:
    """An optimizer and its state, for one x.

    arrays: the state that is as long as x, by name. local_arrays: the rest, which exchanges never touch.
    updates: steps since the arrays were all 0. A checkpoint keeps all three.
    """

    def __init__(self, spec: TrainSpec, segments: NDArray[np.void], length: int, hidden: Sequence[Slot] = ()) -> None:
        """length: of x and gradient, padding included. hidden: the model's `hidden_weights`, for Muon and deflation."""
        matrices = [slot for slot in hidden if spec.optimizer == "muon" and min(_matrix_shape(slot)) <= MUON_SIDE_MAX]
        self._chain = build_chain(spec, matrices)
        self._segments, self._parts = segments, split_into_parts(remove_slots(segments, matrices))
        self._preconditioner = deflate(hidden) if spec.optimizer == "deflated" and hidden else chain()
        self.arrays, self.local_arrays = self._chain.init(length), self._preconditioner.init(length)
        self.updates = 0

    def step(
        self,
        x: Vector,
        gradient: Vector,
        rate: float,
        meanwhile: Callable[[], None] = lambda: None,
        loss: float = 0.0,
        share_min: float = 1.0,
    ) -> None:
        """Update x in place; gradient may change too.

        meanwhile: called now and then in a long step; may change x. loss, share_min: as for `damp`. Damping and
        clipping limit the step, so they measure the gradient after deflation.
        """
        self.updates += 1
        step = Step(self._segments, self._parts, meanwhile, x, gradient, rate, self.updates)
        self._preconditioner.update(step, self.local_arrays)
        if share_min < 1.0:
            self.damp(gradient, loss, rate, share_min)
        self._chain.update(step, self.arrays)

    def damp(self, gradient: Vector, loss: float, rate: float, share_min: float) -> None:
        """Shorten the gradient, in place, where a step at this rate would promise to gain more than the loss is.

        The factor is 1 / (1 + rate |gradient|^2 / (2 loss)), but at least share_min: the step size of Orvieto & Xiao
        2024 (NGN, arXiv 2407.04358). Adam is left alone, since the length of its steps is bounded anyway.
        """
        if self.has_second_moments or loss <= 0.0:
            return
        norm = float(kernels.clip(self._segments, gradient, math.inf))
        factor = max(share_min, 1 / (1 + rate * norm * norm / (2 * loss)))
        kernels.clip(self._segments, gradient, factor * norm)

    @property
    def momentum(self) -> Vector | None:
        """The state that joining nodes are given and exchanges may average; None if this optimizer has none."""
        return self.arrays.get("momentum")

    @property
    def has_second_moments(self) -> bool:
        return "square" in self.arrays

    @property
    def second_moments(self) -> SecondMoments | None:
        """Adam's, which exchanges may average; None with another optimizer, or before the first step."""
        if not self.has_second_moments or not self.updates:
            return None
        return SecondMoments(self.arrays["square"], self.arrays["mean"], least(BETAS, self.updates))

    def on_foreign_x(self) -> None:
        """Part of x was loaded from another node: reset Adam's moments, which do not come with it."""
        if self.momentum is None and self.updates:
            self.updates = 0
            for array in self.arrays.values():
                array[:] = 0
