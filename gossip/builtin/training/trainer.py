"""The built-in trainer, which trains one node's model on that node's shard of the data.

It implements `NodeTrainer` (interface.py). The node's exchanges are carried out by its `Replica` (mixing/replica.py). A
single thread both trains and handles exchanges, so no locks are needed.

The *core* is the node's protocol state machine, which controls the trainer.
"""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.calibration import Summary
from gossip.builtin.models.interface import (
    CanDiagnoseNonFiniteLoss,
    FlatModel,
    HasLayerDiagnostics,
    HasStartRatios,
    LogitAdjustment,
    SupportsBatchRenormalisation,
    SupportsLogitAdjustment,
    evaluate_with_logits,
    has_initial_weights,
    hidden_weight_slots,
    model_segments,
    parameter_slots,
    running_statistic_slices,
)
from gossip.builtin.models.portable import model_digest
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.anchor import Anchor, ratios_with_added_classes
from gossip.builtin.training.batches import Batches
from gossip.builtin.training.class_weights import balance_if_skewed, offsets_for_held_out
from gossip.builtin.training.common_samples import CommonSamples, Samples, SharedSamples, evenly_spaced_samples
from gossip.builtin.training.health import Health
from gossip.builtin.training.logit_adjustment import ClassShares
from gossip.builtin.training.optimizer import Optimizer
from gossip.builtin.training.retention import Retention
from gossip.builtin.training.schedule import batch_rate_factor, learning_rate_at
from gossip.builtin.training.signal_probe import SignalProbe
from gossip.builtin.training.step_times import StepTimes
from gossip.builtin.training.work_log import WorkLog
from gossip.codec.projections import Tensor
from gossip.codec.work import PARAMETERS_MAX, Work, audited_parameters
from gossip.data.arriving import ArrivingData, ChunkSampler
from gossip.data.chunks import Inputs, are_values_in_range, decode_chunk_samples, dtype_of
from gossip.data.sampler import Sampler
from gossip.data.store import Dataset
from gossip.errors import DataError
from gossip.kernels.blocks import BLOCK
from gossip.node.evaluation import Evaluation
from gossip.node.trainer import ExchangeCpu, TrainerState, WorkerThread, steps_done
from gossip.platforms.limits import thread_time
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.mixing.frozen import Frozen
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.mixing.store import ParameterStore
from gossip.swarm.protocol.exchanging.pacing import report_is_due
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.class_balance import balanced_if_skewed
from gossip.swarm.transfer.mean import Mean, Means
from gossip.swarm.transfer.transfer import Fragments, ModelTransfer, assemble_into, rows_reader

# Size of the probe, the held-out subset that is evaluated during training: about 20 ms for the MNIST MLP.
PROBE_SAMPLES = 1_000
WEIGHTED_TABLE_PROBE_SAMPLES = 10_000  # for a table with class weights, where 1,000 rows may lack the rare class
# Probe samples that are used to compare donors. Held-out samples contain every class, while a newcomer's own shard may
# hold only a few. The comparison only has to detect a broken model.
DONOR_COMPARISON_SAMPLES = 250
# Minimum number of held-out samples for measuring a download's accuracy. On fewer, sampling noise can make a good model
# look poor.
ACCURACY_SAMPLES_MIN = 100
MEAN_HARM_MAX = 0.2  # a final mean is rejected if its accuracy is this much below that of the node's own model
SAMPLED_LABELS_MAX = 10_000  # training labels that are read to compare this node's classes with the held-out ones
HEALTH_RATE_MIN = 0.05  # share of the peak learning rate below which a step says nothing about the run's health
START_RATIOS_WEIGHT = 0.999  # of the adjusted loss in a continued model; it must be below 1
SLICE_SAMPLES = 100  # samples between two points at which a full evaluation can be interrupted

NewReplica = Callable[[ParameterStore, int, PolicyConfig], Replica]  # takes the arguments of `Replica`


class Trainer:
    """The built-in trainer: local training on one shard.

    `x`, `gradient` and the optimizer's arrays are float32 vectors, padded with zeros to a whole number of blocks. `x`
    holds the parameters, and `store.ref` holds each block of them as of its last exchange.
    """

    load_thread = loss_thread = WorkerThread.TRAINER

    def __init__(
        self,
        spec: TrainSpec,
        seed: int,
        model: FlatModel,
        dataset: Dataset | ArrivingData,
        shard: NDArray[np.int64] | ChunkSampler,
        *,
        order_seed: int,
        shard_number: int = 0,
        policy: PolicyConfig = DEFAULT_POLICY,
        new_replica: NewReplica = Replica,
        is_member: bool = False,
    ) -> None:
        """Initialise the parameters, the optimizer and the replica.

        Args:
            spec: The experiment's `train` section.
            seed: Seeds the initial parameters. It is the same on all nodes.
            model: The model.
            dataset: The training and held-out samples.
            shard: The indices of this node's training samples, int64[m], or a sampler over arriving chunks.
            order_seed: This node's own seed, 0 to 2**32 - 1, so that two nodes on one shard see different batches.
            shard_number: The shard's index, from which auditors compute the same sample indices.
            policy: The update rule, and the thresholds for rejecting harmful updates.
            new_replica: Creates the replica. The simulator replaces it for malicious members.
            is_member: Whether the trainer belongs to a swarm, to whose class shares it adapts its batches.
        """
        padded = -(-model.dim // BLOCK) * BLOCK
        self.model = model
        self.x = np.zeros(padded, np.float32)  # shared with the replica, and changed in place
        self.x[: model.dim] = model.init(seed)
        self.gradient = np.zeros(padded, np.float32)
        self.optimizer = Optimizer(spec, model_segments(model), padded, hidden_weight_slots(model))
        self.store = ArrayStore(
            self.x,
            self.optimizer,
            Frozen(model_segments(model), model.dim),
            shares_momentum=spec.shared_momentum > 0.0,
            running_variances=running_statistic_slices(model),
            tensors=[Tensor.of(slot.start, slot.shape) for slot in parameter_slots(model)],
        )
        self.replica = new_replica(self.store, order_seed, policy)
        self.policy = self.replica.policy
        self.transfer = ModelTransfer(self.replica)
        self.means = Means(self.replica, rows_reader(self.x), rows_reader(self.x))
        self._renormalising_model = (
            model if running_statistic_slices(model) and isinstance(model, SupportsBatchRenormalisation) else None
        )
        self.batch = spec.initial_batch
        self._adjusting_model = model if isinstance(model, SupportsLogitAdjustment) else None
        classes = self._adjusting_model.classes if self._adjusting_model else 0
        self.class_shares = ClassShares(classes, spec.class_weights, is_member and policy.rule.logit_adjustment > 0)
        if self._adjusting_model and isinstance(shard, np.ndarray) and isinstance(dataset, Dataset):
            self.class_shares.begin(dataset, shard)
        drawing = spec.augmentation, spec.class_weights, self.class_shares.draw_factors
        self.batches = Batches(dataset, shard, spec.batch_max, order_seed, *drawing)
        self.steps = 0
        self.samples = 0
        self.work = 0.0
        self._signal_probe = SignalProbe(self.policy.rate.signal, self.optimizer, model_segments(model), order_seed)
        self.progress = self._swarm_progress = self._progress_per_step = 0.0
        self.step_s_min = spec.step_s_min  # minimum duration of a step; the caller of `advance` or `step` enforces it
        self.period = 1  # number of steps between two reports; the core sets it
        self.exchange_cpu = ExchangeCpu()
        self.longest_gap_s = 0.0
        self.lock = contextlib.nullcontext()  # only one thread touches x
        self.serve_exchanges: Callable[[], None] = lambda: None
        self._steps_reported = 0
        self._times = StepTimes()
        self.non_finite_layer = ""  # after a non-finite loss, a description of the layer that caused it
        self._ramp_start_step = self._ramp_steps = 0
        self._order_seed = order_seed
        self._shard_number = shard_number
        self._log = WorkLog()
        self.retention = Retention(model, decay=0.0 if spec.optimizer == "adamw" else spec.weight_decay)
        self._absent_labels: tuple[int, ...] = ()  # labels of the classes whose members have left
        self.learning_rate = spec.learning_rate  # the schedule's peak rate; the swarm's owner may change it
        self._spec = spec
        self._seed = seed
        self._dataset = dataset
        self._swarm_held_out: dict[int, int] = {}  # the samples of each class, over all members
        self._adapt_decay()
        self._start_ratios = model.start_ratios if isinstance(model, HasStartRatios) else None
        if isinstance(model, HasStartRatios) and model.added_labels:
            counts = np.bincount(dataset.train_labels, minlength=model.classes)
            self._start_ratios = ratios_with_added_classes(counts, model.added_labels, self._start_ratios)
        self._anchor = None
        if spec.init_samples and has_initial_weights(model):
            self._anchor = Anchor(model, self.x, spec.init_samples, len(dataset.train_labels))
        self.health = self._new_health()
        # A `ChunkSampler` draws from representative parts of the data set, so its labels need not be inspected.
        self._own_labels: NDArray[np.uint16] | None = None
        if isinstance(shard, np.ndarray):
            self._own_labels = dataset.train_labels[shard[:: len(shard) // SAMPLED_LABELS_MAX + 1]]
        # The rows of a table are stored as images of height 1.
        is_weighted_table = self.batches.weights is not None and dataset.train_images.shape[1] == 1
        self._probe_size = WEIGHTED_TABLE_PROBE_SAMPLES if is_weighted_table else PROBE_SAMPLES
        self._choose_probe()
        self.evaluation_samples_max = self._probe_size  # upper limit on the number of samples in `evaluate_probe`
        self.common: CommonSamples | None = None
        self._shared_samples = SharedSamples(model.classes if isinstance(model, HasLayerDiagnostics) else 0)
        images = dataset.train_images
        labels = dataset.train_labels
        if isinstance(shard, ChunkSampler):  # use the chunks that have arrived: each represents the whole data set
            self._use_common_samples(evenly_spaced_samples(images, labels, shard.round_indices()))
        elif dataset.is_own:  # private data: common samples are available only once peers have shared some
            self._shared_samples.add(images, labels, self.batches.resample_by_weight(shard))
        else:
            self._use_common_samples(
                evenly_spaced_samples(images, labels, self.batches.resample_by_weight(np.arange(len(labels))))
            )

    def _new_health(self) -> Health:
        if not isinstance(self.model, HasLayerDiagnostics):
            return Health({})
        has_images = self._dataset.train_images.shape[1] > 1
        can_augment = has_images and self._spec.augmentation.is_disabled
        return Health(self.model.weights, math.log(self.model.classes), self.evaluate_probe, can_augment=can_augment)

    @property
    def peak_rate_progress(self) -> float:
        """The progress at which the learning rate is at its peak."""
        return self._spec.warmup

    @property
    def data_size(self) -> ev.DataSize:
        return ev.DataSize(self.class_shares.weighted_samples)

    @property
    def _rate_scale(self) -> float:
        """The factor of `train.scaling`; 1 or more."""
        return max(1.0, self.policy.rule_state.scale)

    @property
    def defence_samples(self) -> float:
        """The defence's work on the current common samples, in training samples that would cost as much."""
        return 0.0 if self.common is None else self.common.work

    # -- Training ------------------------------------------------------------------------------------

    def begin(self, ramp_steps: int) -> None:
        """Start training, and ramp the learning rate up over `ramp_steps` steps. With 0, any current ramp continues.

        Frozen parameters are reset to their initial values, if these are available. A download rounds them to 8 bits,
        and exchanges would never correct that error.
        """
        if self.store.frozen.any and has_initial_weights(self.model):
            self.store.frozen.copy(self.model.init(self._seed), self.x, self.store.ref)
        if ramp_steps:  # the model was just downloaded, so our snapshots are stale
            self.retention.discard_snapshots(self.x)
        self.policy.on_new_state()
        if ramp_steps:
            self._ramp_start_step = self.steps
            self._ramp_steps = ramp_steps
        self._times.restart()

    def advance(self) -> ev.StepsDone | ev.TrainingFailed | None:
        """Make a step and time it. Return a report after every `period` steps, or sooner if steps are slow."""
        started_at = thread_time()
        exchange_cpu_s = self.exchange_cpu.trainer_s
        loss = self.step()
        exchange_cpu_s = self.exchange_cpu.trainer_s - exchange_cpu_s
        gap_s = self._times.on_step(loss, thread_time() - started_at - exchange_cpu_s)
        self.longest_gap_s = max(self.longest_gap_s, gap_s)
        if not math.isfinite(loss):
            return ev.TrainingFailed(self.steps, loss, self.non_finite_layer)
        return self.report(*self._times.take()) if self.report_is_due(self._times.seconds) else None

    def pause(self) -> ev.StepsDone:
        """Pause the update rule, and return a report of the unreported steps."""
        self.policy.on_pause()
        return self.report(*self._times.take())

    def wake(self) -> None:
        """Do nothing: `advance` never waits, and `serve_exchanges` serves exchanges during a long step."""

    def report_is_due(self, seconds: float) -> bool:
        """Return whether to report to the core, given the `seconds` of training since the last report.

        A report is also due if, by our own estimate, the run has ended since the last `set_progress`.
        """
        is_at_the_end = self._swarm_progress < 1.0 <= self.progress
        return is_at_the_end or report_is_due(self.steps - self._steps_reported, seconds, self.period)

    def report(self, loss: float, step_s: float, step_cpu_s: float) -> ev.StepsDone:
        """Return a report of the steps since the last one. See `steps_done`."""
        self._steps_reported = self.steps
        return steps_done(self, loss, step_s, step_cpu_s)

    def set_progress(self, progress: float, per_step: float) -> None:
        """Set the swarm's progress in its run, 0 to 1, and by how much it grows with each of our steps from here on.

        The next call comes only at the next exchange, so the trainer extrapolates with `per_step` until then. Otherwise
        the learning rate would change in jumps. A run of 400 steps with an exchange every 32 steps would start with 32
        steps at a rate of 0. The momentum built up in those steps then drives the nodes apart, which costs 5 points of
        accuracy with non-IID shards.
        """
        self.progress = self._swarm_progress = progress
        self._progress_per_step = per_step

    def step(self) -> float:
        """Make one step on the next batch, in place. Returns the batch's mean loss.

        If the loss is not finite, x is overwritten with NaN. `non_finite_layer` then names the faulty layer, if the
        model supports this diagnosis.
        """
        self._update_common_gradient()
        is_probed = self.policy.rate.needs_signal and self._signal_probe.is_due()
        if is_probed:
            self._loss_and_grad(*self.batches.extra(self.batch, self._signal_probe.rng))
            self._signal_probe.on_extra_gradient(self.gradient)
        images, labels = self.batches.next(self.batch, self.steps)
        loss = self._loss_and_grad(images, labels)
        if is_probed:
            self._signal_probe.on_own_gradient(self.gradient)
        # If the loss has jumped, the policy may revert peers' recent updates. The gradient is then computed again.
        if self.policy.on_own_loss(loss, self.x, self.store.ref):
            loss = self._loss_and_grad(images, labels)
        rate = self._learning_rate()
        self.health.on_loss(self.steps, loss, rate / self.learning_rate if rate else 0.0)
        if math.isfinite(loss):
            # Skip the layer checks at the start and end of the schedule, where updates are meant to be tiny.
            weights_before_step = (
                self.health.weights_before_step(self.steps, self.x)
                if rate > HEALTH_RATE_MIN * self.learning_rate
                else None
            )
            # Damp the step if the rate was scaled up for the number of members. Averaging their models removes gradient
            # noise, but does not prevent overshooting in steep directions.
            self.optimizer.step(self.x, self.gradient, rate, self.serve_exchanges, loss, 1 / self._rate_scale)
            if weights_before_step is not None and isinstance(self.model, HasLayerDiagnostics):
                self.health.on_step(weights_before_step, self.x, self.gradient)
                self.health.on_dead_relu_fractions(self.model.dead_relu_fractions())
        else:
            self._on_divergence(images, labels)
        self._log.on_step(loss, self.batch)
        self.retention.on_step(self.store.ref, self.gradient, 1.0 - self._adjustment_weight)
        self.steps += 1
        self.samples += self.batch
        self.work += self.batch * self.policy.rate.worth()
        self.progress = min(1.0, self.progress + self._progress_per_step)
        self.policy.on_steps(self.x, 1, self.progress)
        return loss

    def _loss_and_grad(self, images: Inputs, labels: NDArray[np.uint16]) -> float:
        """Compute the loss and gradient of a batch.

        The update rule sets the weight of logit adjustment, and the strength of batch renormalisation. That strength is
        1 while classes are retained (see `retain`).
        """
        compute = self.model.loss_and_grad
        strength = 1.0 if self.retention.labels.size else self.policy.controls.renormalisation
        if (adjustment := self._adjustment()) and self._adjusting_model:
            compute = partial(
                self._adjusting_model.loss_and_grad_adjusted,
                adjustment=adjustment,
                renormalisation=0.0 if self._renormalising_model is None else strength,
            )
        elif strength and self._renormalising_model is not None:
            compute = partial(self._renormalising_model.loss_and_grad_renormalised, strength=strength)
        loss = self.retention.loss_and_grad(compute, self.x, images, labels, self.gradient)
        if self._anchor is not None:
            self._anchor.add_gradient(self.x, self.gradient)
        return loss

    def _adjustment(self) -> LogitAdjustment | None:
        if self._start_ratios is not None:
            return LogitAdjustment(self._start_ratios, START_RATIOS_WEIGHT)
        if (weight := self._adjustment_weight) and self.class_shares.ratios is not None:
            return LogitAdjustment(self.class_shares.ratios, weight)
        return None

    @property
    def _adjustment_weight(self) -> float:
        if self.class_shares.ratios is None:
            return 0.0
        return min(self.policy.controls.logit_adjustment, 1.0 - self.class_shares.exclusivity / self._rate_scale)

    def set_swarm_classes(self, classes: ev.SetSwarmClasses) -> None:
        """Adapt the class weights and the logit adjustment to the classes of members with their own data."""
        self.batches.on_swarm_classes(classes.samples)
        self.class_shares.on_swarm_classes(classes, self.batches.weights)
        self.batches.draw_factors = self.class_shares.draw_factors
        self._swarm_held_out = classes.samples
        self._adapt_decay()

    def _adapt_decay(self) -> None:
        spec = self._spec
        if spec.prior_precision and spec.optimizer != "adamw":
            decay = max(spec.weight_decay, self.class_shares.decay_for(spec.prior_precision))
            self.optimizer.extra_decay = decay - spec.weight_decay
            self.retention.decay = np.float32(decay)

    def take_snapshot(self) -> None:
        """Snapshot each block as of its last exchange, since our later steps favour our own classes."""
        self.retention.take_snapshot(self.store.ref)

    def retain(self, labels: tuple[int, ...]) -> None:
        """Protect these classes from being forgotten, except those for which we have own or shared samples."""
        self._absent_labels = labels
        classes = self.model.classes if isinstance(self.model, HasLayerDiagnostics) else 0
        absent = np.setdiff1d([label for label in labels if label < classes], self._dataset.train_labels)
        if self.retention.retain(absent.tolist(), self.x):
            if (momentum := self.optimizer.momentum) is not None:
                momentum[:] = 0.0
            self.policy.on_new_state()

    def _update_common_gradient(self) -> None:
        """Compute a gradient on the common samples, if the policy needs a new one to test peers' updates."""
        if self.common is None or not self.policy.wants_gradient(self.steps, self.common.batches):
            return
        loss = self.common.next_batch(self.x, self.batch, self.gradient)
        self.policy.on_gradient(self.gradient, loss)
        # Report harmful peers only if all members use one data set. Otherwise the common samples are the few that
        # members have shared. The model memorises these, and relative to a loss near 0 even honest updates look
        # harmful.
        if not self._dataset.is_own:
            self.health.report_harmful_members(self.policy.trust.distrusted)

    def _use_common_samples(self, samples: Samples) -> None:
        """Judge peers' updates on these samples from now on."""
        common = self.common = CommonSamples(self.model, samples)

        def gradient() -> NDArray[np.float32]:
            buffer = np.zeros_like(self.gradient)  # not self.gradient, which the optimizer may be reading
            common.next_batch(self.x, self.batch, buffer)
            return buffer

        self.policy.use_common_samples(lambda samples: common.loss(self.x, self.batch, samples), gradient)

    def _on_divergence(self, images: Inputs, labels: NDArray[np.uint16]) -> None:
        """Find the layer that diverged, and fill x with NaN so that it cannot be exchanged, downloaded or saved."""
        if isinstance(self.model, CanDiagnoseNonFiniteLoss):
            self.non_finite_layer = self.model.diagnose_non_finite(self.x, images, labels)
        self.x[: self.model.dim] = np.nan

    def _learning_rate(self) -> float:
        """Return the rate at the swarm's progress. After joining, it ramps up while the momentum builds up."""
        rate = learning_rate_at(self.progress, self.learning_rate, self._spec.warmup)
        rate *= self.policy.rate_factor() * batch_rate_factor(self.batch, self._spec.initial_batch)
        ramp_steps_done = self.steps - self._ramp_start_step
        return rate * min(1.0, (ramp_steps_done + 1) / self._ramp_steps) if self._ramp_steps else rate

    def _choose_probe(self) -> None:
        images = self._dataset.test_images
        labels = self._dataset.test_labels
        stride = max(1, len(labels) // self._probe_size)
        self._probe_images = np.ascontiguousarray(images[::stride][: self._probe_size])
        self._probe_labels = np.ascontiguousarray(labels[::stride][: self._probe_size])
        own_labels = self._probe_labels if self._own_labels is None else self._own_labels
        self.health.on_labels(own_labels, self._probe_labels, held_out_covers_swarm=not self._dataset.is_own)

    def evaluate_probe(self) -> Evaluation:
        """Evaluate on the probe, a small held-out subset that is fixed once enough samples have arrived."""
        if len(self._probe_labels) < min(self._probe_size, len(self._dataset.test_labels)):
            self._choose_probe()
        images = self._probe_images[: self.evaluation_samples_max]
        labels = self._probe_labels[: self.evaluation_samples_max]
        evaluation = _with_class_scores(self.model.evaluate(self.x, images, labels), labels)
        return evaluation if self._dataset.is_own and not self._dataset.is_given else replace(evaluation, scores=())

    def evaluate_in_slices(self) -> Iterator[Evaluation]:
        """Evaluate all held-out samples in slices, so that the caller can stop in between."""
        images = self._dataset.test_images
        labels = self._dataset.test_labels
        for first in range(0, len(labels), SLICE_SAMPLES):
            part = slice(first, first + SLICE_SAMPLES)
            yield evaluate_with_logits(self.model, self.x, images[part], labels[part])

    def evaluate(self, *, full: bool) -> Evaluation:
        """Return the loss and accuracy on all held-out samples if `full`, otherwise on the probe."""
        if full:
            evaluation = Evaluation.combine_parts(list(self.evaluate_in_slices()))
            evaluated_labels = self._dataset.test_labels[: len(evaluation.predictions)]
            return replace(_with_class_scores(evaluation, evaluated_labels), scores=())
        evaluation = stopping_evaluation = self.evaluate_probe()  # early stopping uses `stopping_evaluation`
        if not self._spec.early_stop_after:
            return evaluation
        # Evaluate the parameters as of their last exchange, because our steps since then favour our own classes.
        if self._dataset.is_own or self.policy.is_non_iid:
            images = self._probe_images[: self.evaluation_samples_max]
            labels = self._probe_labels[: self.evaluation_samples_max]
            stopping_evaluation = _with_class_scores(self.model.evaluate(self.store.ref, images, labels), labels)
        return replace(
            evaluation,
            common=(
                stopping_evaluation.accuracy if stopping_evaluation.balanced is None else stopping_evaluation.balanced,
                stopping_evaluation.loss,
            ),
        )

    def summarise(self) -> bytes:
        """Return the probe's encoded `Summary`, for calibrating the common model; b"" for a private member."""
        labels = self._probe_labels
        logits = evaluate_with_logits(self.model, self.x, self._probe_images, labels).logits
        if self._dataset.is_given or logits is None or not np.isfinite(logits).all():
            return b""
        offsets = offsets_for_held_out(self._swarm_held_out or Counter(labels.tolist()), logits.shape[1])
        is_weighted = (
            self.class_shares.are_classes_weighted if self._swarm_held_out else self.batches.weights is not None
        )
        return Summary.of(logits, labels, offsets, is_weighted=is_weighted).encode()

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Compare the donors of a finished download by the held-out loss of the parts that they sent."""
        scratch = self.gradient  # unused for now, since no steps are made during a download
        initial = np.zeros_like(self.x)
        initial[: self.model.dim] = self.model.init(self._seed)

        def evaluate(model: Fragments) -> Evaluation:
            return self._evaluate_download(assemble_into(model, scratch))

        untrained = rows_reader(initial)
        compared = self.transfer.compare_donors(donors, lambda model: float(evaluate(model).loss), untrained)
        if self._dataset.is_own or len(self._probe_labels) < ACCURACY_SAMPLES_MIN:
            return replace(compared, uses_local_data=self._dataset.is_own)
        return replace(compared, accuracy=float(evaluate(self.transfer.compared_model(untrained)).accuracy))

    def accept_download(self) -> None:
        """Replace the model by the download that `compare_donors` has checked."""
        self.transfer.accept()

    def load_mean(self, mean: Mean) -> bytes:
        """Make the members' mean the final model, and return that model's digest; b"" if the mean is rejected.

        Models that have trained apart, as during a partition, may each be good while their mean is not. Only held-out
        samples of all members' classes can show that.
        """
        x = self.gradient  # unused, since training is over
        x[:] = self.x
        with self.store.frozen.preserving_values(x):
            assemble_into(mean.fragments(), x)
        is_harmful = not mean.is_plausible
        if not self._dataset.is_own and len(self._probe_labels) >= ACCURACY_SAMPLES_MIN:
            own, common = (self.model.evaluate(model, self._probe_images, self._probe_labels) for model in (self.x, x))
            is_harmful |= common.accuracy < own.accuracy - MEAN_HARM_MAX
        if is_harmful and self.policy.config.trust.enabled:
            return b""
        self.x[:] = self.store.ref[:] = x
        return bytes.fromhex(model_digest(self.x[: self.model.dim]))

    def _evaluate_download(self, x: NDArray[np.float32]) -> Evaluation:
        stride = max(1, len(self._probe_labels) // DONOR_COMPARISON_SAMPLES)
        # Pass contiguous arrays. For strided arrays Numba would compile the kernel again, which takes seconds.
        images = self._probe_images[::stride]
        labels = self._probe_labels[::stride]
        return self.model.evaluate(x, np.ascontiguousarray(images), np.ascontiguousarray(labels))

    def add_shared_samples(self, parcel: bytes) -> None:
        """Use a peer's shared samples for training and for testing peers' updates.

        `parcel` is encoded like a chunk of a data set.
        """
        own_images = self._dataset.train_images
        images, labels = decode_chunk_samples(parcel, own_images.shape[1:], dtype_of(own_images))
        classes = self.model.classes if isinstance(self.model, HasLayerDiagnostics) else 0
        if (
            isinstance(self._dataset, Dataset)
            and len(labels)
            and labels.max() < classes
            and are_values_in_range(images)
        ):
            self._dataset = self._dataset.with_extra_samples(images, labels)
            self.batches.take(self._dataset, len(labels))
            self.class_shares.add_samples(labels)
            self.batches.draw_factors = self.class_shares.draw_factors
            # Balance the classes as the sharing peer does in its training, or that peer's updates would seem harmful.
            rows = np.arange(len(labels))
            self._shared_samples.add(
                images, labels, rows if self._spec.class_weights == "none" else balance_if_skewed(rows, labels)
            )
            self.retain(self._absent_labels)
            # `is_own` marks this node's private data, and `is_given` samples that are synthetic or came from peers.
            if (
                self._dataset.is_own
                and not self._dataset.is_given
                and (common_samples := self._shared_samples.representative_samples())
            ):
                self._use_common_samples(common_samples)

    def collect_audit_evidence(self, number: int) -> Work | str:
        """Return the evidence for audit `number`, or an `AuditEvidenceReady` refusal code.

        This takes about as long as a step.
        """
        losses, batches = self._log.latest()
        if self._dataset.is_own:
            return "OWN_DATA"
        if not isinstance(self.batches.sampler, Sampler):
            return "DATA_ARRIVES"
        if self.model.dim > PARAMETERS_MAX:
            return "TOO_LARGE"
        if not len(losses) or not self.store.is_finite():
            return "NO_STEPS"
        # The gradient buffer is unused between steps.
        self.model.loss_and_grad(self.x, *self.batches.last(int(batches[-1])), self.gradient)
        gradient = self.gradient[: self.model.dim][audited_parameters(self.model.dim, number)].copy()
        x = self.x[: self.model.dim].copy()
        return Work(self._shard_number, self.steps, self.samples, losses, batches, x, gradient)

    # -- State ---------------------------------------------------------------------------------------

    def state(self, into: TrainerState | None = None) -> TrainerState:
        """Return a copy of the state for a checkpoint. The arrays of `into`, an earlier copy, are reused."""
        arrays = self._arrays()
        copies = into.arrays if into is not None else {name: np.empty_like(array) for name, array in arrays.items()}
        for name, array in arrays.items():
            np.copyto(copies[name], array)
        return TrainerState(copies, self._counters())

    def state_in_place(self) -> TrainerState:
        """Return the state without copying it. Later steps and exchanges change the arrays, block by block."""
        return TrainerState(self._arrays(), self._counters())

    def restore(self, state: TrainerState) -> None:
        """Continue where `state` was taken, with the samples in the same order. Raises DataError if it does not fit.

        With `batch = "auto"`, the saved batch size is used until the machine's speed has been measured again.
        """
        arrays = self._arrays()
        counters = state.counters
        if "mixed_with" not in state.arrays:  # checkpoints of versions up to 0.5.0 lack this array
            del arrays["mixed_with"]
        for name, array in arrays.items():
            saved = state.arrays.get(name)
            if saved is None or saved.shape != array.shape or saved.dtype != array.dtype:
                description = "nothing" if saved is None else f"{saved.dtype}{list(saved.shape)}"
                raise DataError(f"the state's {name} is {description}, expected {array.dtype}{list(array.shape)}")
        if not math.isfinite(float(np.sum(state.arrays["x"], dtype=np.float64))):
            raise DataError("the state's x is not finite")
        if counters.get("order_seed") != self._order_seed:
            raise DataError("the state belongs to a node with another key, which draws its samples in another order")
        try:
            self.batches.sampler.restore(counters["sampler"])
            self.replica.restore_counters(counters["mixer"])
            self.steps = counters["steps"]
            self.samples = counters["samples"]
            self._steps_reported = self.steps
            self.progress = counters["progress"]
            self._ramp_start_step, self._ramp_steps = counters["ramp"]
            self.optimizer.updates = int(counters.get("updates", counters["steps"]))
            if self._spec.batch == "auto":
                self.batch = min(self._spec.batch_max, max(1, int(counters.get("batch", self.batch))))
            self.policy.restore(counters.get("policy", {}))
        except (KeyError, TypeError, ValueError) as error:
            raise DataError(f"the state is of another version ({error!r})") from error
        for name, array in arrays.items():
            np.copyto(array, state.arrays[name])

    def _arrays(self) -> dict[str, NDArray[Any]]:
        return self.replica.arrays() | self.optimizer.local_arrays

    def _counters(self) -> dict[str, Any]:
        return {
            "steps": self.steps,
            "samples": self.samples,
            "progress": self.progress,
            "order_seed": self._order_seed,
            "ramp": [self._ramp_start_step, self._ramp_steps],
            "batch": self.batch,
            "sampler": self.batches.sampler.state(),
            "mixer": self.replica.counters(),
            "policy": self.policy.state(),
            "updates": self.optimizer.updates,
        }


def _with_class_scores(evaluation: Evaluation, labels: NDArray[np.uint16]) -> Evaluation:
    """Add per-class scores and the balanced accuracy to an evaluation, given its samples' labels."""
    samples = np.bincount(labels)
    correct = np.bincount(labels[evaluation.predictions == labels], minlength=len(samples))
    counts = list(zip(correct.tolist(), samples.tolist(), strict=True))
    scores = tuple((label, correct, samples) for label, (correct, samples) in enumerate(counts) if samples)
    return replace(evaluation, scores=scores, balanced=balanced_if_skewed(counts))
