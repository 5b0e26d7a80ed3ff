"""What a node asks of whoever trains its model: the built-in trainer, or a user's loop (loop/trainer.py).

A live node has one thread for its trainer (live/workers.py). While the node trains that thread calls `advance` again
and again; between two calls it carries out what the core asks for (effect_stages.py), with `lock` held. A user's
loop does some of that on its own thread, with the same lock. The simulator does it all on one thread, in virtual time.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from numpy.typing import NDArray

from gossip.codec.work import Work
from gossip.mixing.replica import Replica
from gossip.models.interface import Evaluation
from gossip.protocol.interface import events as ev
from gossip.transfer.transfer import ModelTransfer


@dataclass(slots=True)
class TrainerState:
    """All that a trainer needs to continue as if it had never stopped, except for open exchanges.

    arrays: x, the optimizer's and the replica's, float32 and int32. counters: plain numbers that fit into JSON, "steps"
    among them.
    """

    arrays: dict[str, NDArray[Any]]
    counters: dict[str, Any]

    @property
    def nbytes(self) -> int:
        """Size of the arrays."""
        return sum(array.nbytes for array in self.arrays.values())


@dataclass(slots=True)
class ExchangeCpu:
    """CPU time that a node's exchanges have taken so far. Each thread adds to its own number."""

    trainer_s: float = 0.0
    codec_s: float = 0.0


class Where(enum.Enum):
    """A thread of a live node. effect_stages.py says what each does."""

    TRAINER = "trainer"
    CODEC = "codec"
    SAVER = "saver"
    LOOP = "loop"


class NodeTrainer(Protocol):
    """Changes a model's parameters, step by step. Nothing here waits for the network or for another node.

    Methods are called on the trainer's thread, unless they say otherwise. Numbers may be read on any thread.
    """

    replica: Replica  # this node's side of every exchange
    transfer: ModelTransfer  # and of every download of a whole model
    store_thread: Where  # on which the replica and its store may be used
    loss_thread: Where  # on which `compare_donors` is called
    exchange_cpu: ExchangeCpu  # the workers add to it

    # The core sets these.
    period: int  # steps between two reports
    batch: int  # samples of a step
    learning_rate: float  # at the schedule's peak
    rate_scale: float  # factor on it

    meanwhile: Callable[[], None]  # for a long step to call now and then: serves exchanges, which changes x

    @property
    def steps(self) -> int:
        """Made so far, those before a restart included."""

    @property
    def longest_gap_s(self) -> float:
        """The longest time between two steps since the start."""

    @property
    def samples(self) -> int:
        """That these steps took."""

    @property
    def lock(self) -> AbstractContextManager[Any]:
        """Held by the trainer's thread while it does anything but `advance`."""

    def begin(self, ramp_steps: int) -> None:
        """The node holds a state: train. ramp_steps: for the learning rate to rise again, after joining; else 0."""

    def advance(self) -> ev.StepsDone | ev.TrainingFailed | None:
        """Make a step; or wait for one of the user's, until `wake` at the latest. Returns a report where one is due."""

    def pause(self) -> ev.StepsDone:
        """Make no more steps until `begin`. Returns a report of those since the last one."""

    def wake(self) -> None:
        """Something waits for `advance` to return. Called on any thread."""

    def set_progress(self, progress: float, per_step: float) -> None:
        """The swarm's progress in its run, 0 to 1, and by how much it grows with each of our steps from here on."""

    def take_shared(self, parcel: bytes) -> None:
        """Train on these samples too, which another member shares: as in a chunk of a data set."""

    def evaluate(self, *, full: bool) -> Evaluation:
        """Loss and accuracy on held-out samples. full: on all of them, not just a fixed part."""

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Judge the donors of the model that has arrived: `ModelTransfer.compare_donors`, on held-out samples."""

    def show_work(self, number: int) -> Work | str:
        """What an audit with this number is shown, or a word of `WorkReady` that says why not. Takes a step's time."""

    def accept_download(self) -> None:
        """Replace the model by the one that was compared. On the store's thread."""

    def state(self, into: TrainerState | None = None) -> TrainerState:
        """A copy of what a checkpoint needs. into: an earlier copy, whose arrays are overwritten and reused."""

    def state_in_place(self) -> TrainerState:
        """The same without copying: later steps and exchanges change the arrays, block by block."""


@runtime_checkable
class Retaining(Protocol):
    """A trainer that can keep the classes of departed members. A user's own loop cannot: its loss is its own."""

    def take_snapshot(self) -> None: ...

    def retain(self, labels: tuple[int, ...]) -> None: ...


def steps_done(trainer: NodeTrainer, loss: float, step_s: float, step_cpu_s: float) -> ev.StepsDone:
    """A trainer's report. loss, step_s, step_cpu_s: of the steps since the last one, as StepsDone has them."""
    exchange_cpu_s = trainer.exchange_cpu.trainer_s + trainer.exchange_cpu.codec_s
    step_fields = (trainer.steps, trainer.samples, loss, step_s, trainer.longest_gap_s)
    cost_fields = step_cpu_s, exchange_cpu_s, trainer.replica.counts.relative_distance
    controls, outliers = trainer.replica.policy.controls, trainer.replica.policy.outliers
    control_fields = controls.share, controls.heterogeneity, controls.second_moments
    return ev.StepsDone(*step_fields, *cost_fields, *control_fields, outliers.ignored, outliers.disputed)
