"""The interface between a node and its trainer: the built-in trainer, or a user's loop (loop/sync/loop_as_trainer.py).

A node runs its trainer on a dedicated thread (node/workers.py), which calls `advance` repeatedly. Between two calls,
the thread holds `lock` and carries out commands from the *core*, the node's protocol state machine (effect_stages.py).
A user's loop carries out some commands on its own thread, under the same lock. The simulator runs everything on one
thread, in virtual time.

A *replica* is the object that carries out the exchanges of one node's model.
"""

import enum
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from numpy.typing import NDArray

from gossip.codec.work import Work
from gossip.node.evaluation import Evaluation
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.transfer.mean import Mean, Means
from gossip.swarm.transfer.transfer import ModelTransfer

# An exchange's total CPU time divided by that of its encoding and averaging. The rest is spent in the main loop and in
# ZeroMQ (analysis/bench/exchange_cost.py).
NETWORK_CPU_FACTOR = 2.0
STREAMED_NETWORK_CPU_FACTOR = 1.3  # messages of a megabyte have less overhead (analysis/bench/gpu_pace.py)


@dataclass(slots=True)
class TrainerState:
    """Everything that a trainer needs to resume exactly, except for open exchanges.

    Attributes:
        arrays: The flat parameter vector x, and the arrays of the optimizer and the replica; float32 or int32.
        counters: JSON-compatible values, including "steps".
    """

    arrays: dict[str, NDArray[Any]]
    counters: dict[str, Any]

    @property
    def nbytes(self) -> int:
        """Size of the arrays."""
        return sum(array.nbytes for array in self.arrays.values())


@dataclass(slots=True)
class ExchangeCpu:
    """CPU time that a node's exchanges have taken so far, and how much of it training has lost.

    Each thread adds only to its own field.
    """

    trainer_s: float = 0.0
    codec_s: float = 0.0
    loop_s: float = 0.0  # the time that a user's loop has spent on the blocks of a streamed model
    network_factor: float = NETWORK_CPU_FACTOR
    is_store_thread_training: bool = True  # False for a user's loop, beside which exchanges run
    # The share of other threads' CPU time that training loses, from 0 if they have a core to themselves to 1.
    contention: float = 1.0
    _lost_s: float = 0.0
    _counted_s: tuple[float, float] = (0.0, 0.0)  # `trainer_s` and `codec_s` as far as `_lost_s` includes them

    @property
    def total_s(self) -> float:
        """The estimated CPU time of exchanges on the node's threads."""
        return self.network_factor * (self.trainer_s + self.codec_s)

    def lost_s(self) -> float:
        """Return the total time that training has lost. Call it on the trainer's thread."""
        totals = self.trainer_s, self.codec_s
        trainer_s, codec_s = (total - counted for total, counted in zip(totals, self._counted_s, strict=True))
        blocking_s = trainer_s if self.is_store_thread_training else 0.0
        self._lost_s += blocking_s + self.contention * (self.network_factor * (trainer_s + codec_s) - blocking_s)
        self._counted_s = totals
        return self._lost_s + self.loop_s


class WorkerThread(enum.Enum):
    """A thread of a live node. effect_stages.py says what each does."""

    TRAINER = "trainer"
    CODEC = "codec"
    SAVER = "saver"
    LOOP = "loop"


class NodeTrainer(Protocol):
    """Changes a model's parameters, step by step. Nothing here waits for the network or for another node.

    Methods are called on the trainer's thread, unless they say otherwise. Numeric attributes may be read on any thread.
    """

    replica: Replica  # this node's side of every exchange
    transfer: ModelTransfer  # this node's side of every model download
    means: Means  # and of every mean
    load_thread: WorkerThread  # the thread on which `accept_download` is called
    loss_thread: WorkerThread  # the thread on which `compare_donors` is called
    exchange_cpu: ExchangeCpu  # the worker threads add their exchanges' CPU time to this counter

    # The core sets these.
    period: int  # number of steps between two `StepsDone` reports to the core
    batch: int  # batch size
    learning_rate: float  # the peak rate of the schedule

    serve_exchanges: Callable[[], None]  # a long step calls this periodically to serve exchanges, which changes x

    @property
    def steps(self) -> int:
        """The number of steps so far, including those before a restart."""

    @property
    def longest_gap_s(self) -> float:
        """The longest time between two steps since the start."""

    @property
    def samples(self) -> int:
        """The number of samples trained on so far."""

    @property
    def work(self) -> float:
        """The samples since this process began, each weighted by what it is worth to the run."""

    @property
    def data_size(self) -> ev.DataSize:
        """The size of the training set, by which the swarm weights this member's steps."""

    @property
    def lock(self) -> AbstractContextManager[Any]:
        """The lock that the trainer's thread holds for everything except `advance`."""

    def begin(self, ramp_steps: int) -> None:
        """Start training. After joining, the learning rate ramps up over `ramp_steps` steps; otherwise pass 0."""

    def advance(self) -> ev.StepsDone | ev.TrainingFailed | None:
        """Make a step, or wait until the user's loop makes a step or `wake` is called. Return a report, if due."""

    def pause(self) -> ev.StepsDone:
        """Stop training until `begin` is called, and return a report of the unreported steps."""

    def wake(self) -> None:
        """Make a waiting `advance` return. Any thread may call it."""

    def set_progress(self, progress: float, per_step: float) -> None:
        """Set the run's progress, 0 to 1, and how much it grows with each of our steps from now on."""

    def add_shared_samples(self, parcel: bytes) -> None:
        """Add samples that a peer shares to the training data. `parcel` is encoded like a chunk of a data set."""

    def summarise(self) -> bytes:
        """Return what the members need of this one's held-out samples to calibrate their final model, or b""."""

    def evaluate(self, *, full: bool) -> Evaluation:
        """Return the loss and accuracy on all held-out samples if `full`, otherwise on a fixed subset."""

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Compare the donors of a finished download by their held-out loss. See `ModelTransfer.compare_donors`."""

    def collect_audit_evidence(self, number: int) -> Work | str:
        """Return the evidence for audit `number`, or an `AuditEvidenceReady` refusal code.

        This takes about as long as a step.
        """

    def accept_download(self) -> None:
        """Replace the model by the download that `compare_donors` has checked."""

    def load_mean(self, mean: Mean) -> bytes:
        """Make the members' mean the final model, and return that model's digest; b"" if the mean is rejected."""

    def state(self, into: TrainerState | None = None) -> TrainerState:
        """Return a copy of the state for a checkpoint. The arrays of `into`, an earlier copy, are reused."""

    def state_in_place(self) -> TrainerState:
        """Return the state without copying it. Later steps and exchanges change the arrays, block by block."""


@runtime_checkable
class ClassRetainingTrainer(Protocol):
    """A trainer that adapts its loss to the other members' classes, also of those that have left (retention.py).

    A user's loop cannot do this, because the library does not control its loss.
    """

    def set_swarm_classes(self, classes: ev.SetSwarmClasses) -> None: ...

    def take_snapshot(self) -> None: ...

    def retain(self, labels: tuple[int, ...]) -> None: ...


def steps_done(
    trainer: NodeTrainer, loss: float, step_s: float, step_cpu_s: float, sync_s: float = 0.0
) -> ev.StepsDone:
    """Build a trainer's report from the loss, wall time and CPU time per step since its last report."""
    cpu = trainer.exchange_cpu
    policy = trainer.replica.policy
    return ev.StepsDone(
        trainer.steps,
        trainer.samples,
        loss,
        step_s,
        trainer.longest_gap_s,
        step_cpu_s,
        exchange_cpu_s=cpu.trainer_s + cpu.codec_s,
        lost_s=cpu.lost_s(),
        sync_s=sync_s,
        data=trainer.data_size,
        distance=policy.rule_state.distance,
        gain=policy.rule_state.gain,
        gain_bound=policy.rate.decided.bound,
        signal_share=round(policy.rate.signal.share, 3) if policy.rate.signal.pairs else None,
        work=trainer.work if policy.rate.swarm.counts_worth else None,
        share=policy.controls.share,
        headroom=policy.config.rule.allowed_headroom,
        heterogeneity=policy.controls.heterogeneity,
        second_moments=policy.controls.second_moments,
        ignored=policy.outliers.ignored,
        disputed=policy.outliers.disputed,
    )
