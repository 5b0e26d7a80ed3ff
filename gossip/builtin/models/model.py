"""A sequential neural network whose parameters are one flat float32 vector, owned by the caller.

A `Model` stores no parameters. It holds only a table that describes its layers to the compiled kernels, and working
memory (a workspace) for activations. Each call overwrites the workspace, so a `Model` is not thread-safe: build a
separate model for each calling thread.

The vectors `x` and `gradient` are C-contiguous float32[n] with n >= dim. Values beyond dim are the caller's padding,
and stay 0 if they were 0. Images are [n, height, width, channels], either uint8 pixels or float32 features. A feature
of 1.0 corresponds to a pixel of 255. Labels are uint16[n].
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

import numpy as np

from gossip.builtin.kernels import step, team
from gossip.builtin.kernels.lanes import LANES
from gossip.builtin.models.diagnosis import describe_faulty_layer
from gossip.builtin.models.execution_plan import plan
from gossip.builtin.models.interface import LogitAdjustment
from gossip.builtin.models.layers import Layer
from gossip.builtin.models.layout import Slot, named_parameters, parameter_layout
from gossip.builtin.models.team import Team
from gossip.builtin.models.winograd_accuracy import winograd_up_to
from gossip.builtin.models.workspace import workspaces
from gossip.errors import InvariantError
from gossip.kernels.compiling import link
from gossip.kernels.segments import SEGMENT, STATISTIC, TRAINED
from gossip.node.evaluation import Evaluation

# A step uses several threads only above this many multiplications, which take about 0.3 ms. In a shorter step, barriers
# and per-thread gradients cost as much as they save (python analysis/bench/trainer.py --threads 1 2).
MULTITHREAD_MULTIPLICATIONS_MIN = 40_000_000
BACKWARD_FLAGS = ["needs_gradient", "needs_input_grads", "needs_other_grads"]  # fields of the layer table


@dataclass(frozen=True, slots=True, eq=False)
class Model:
    """A network that computes losses, gradients and predictions for a parameter vector. See `build_model`."""

    layers: tuple[Layer, ...]
    layout: Mapping[str, Slot]
    dim: int
    segments: np.ndarray  # SEGMENT rows: which parts of a vector are learnt, and which are running statistics
    smoothing: float  # label smoothing
    batch: float  # the maximum batch size; inf if there is no limit
    _indices: np.ndarray  # int64: 0, 1, 2 ...
    start: Mapping[str, np.ndarray] | None  # pretrained initial parameters; None if this machine lacks their file
    _table: np.ndarray
    _scale: np.ndarray  # inputs are normalised as pixel * _scale + _shift, or feature * _feature_scale + _shift
    _feature_scale: np.ndarray
    _shift: np.ndarray
    _workspaces: tuple[step.Workspace, ...]  # one per thread
    _single_workspace: step.Workspace  # the first workspace, set up for single-threaded use
    _team: Team  # the thread pool
    _multiplications: int  # multiplications in one sample's forward pass
    start_ratios: np.ndarray | None = None  # see `HasStartRatios`
    added_labels: tuple[int, ...] = ()  # likewise

    def init(self, seed: int) -> np.ndarray:
        """Return initial parameters, float32[dim], with He initialisation (He et al. 2015) and zero biases.

        A normalisation's weights and running variances are 1. Parameters that are in `start` are copied from there.
        """
        generator = np.random.default_rng(seed)
        x = np.zeros(self.dim, np.float32)
        for name, parameter in named_parameters(x, self.layout).items():
            if parameter.ndim > 1:
                inputs = parameter[0].size
                parameter[:] = generator.standard_normal(parameter.shape, np.float32) * np.sqrt(2 / inputs)
            elif name.endswith(("norm.weight", ".variance")):
                parameter[:] = 1
            if self.start and name in self.start:
                parameter[:] = self.start[name]
        return x

    @property
    def has_initial_weights(self) -> bool:
        """Whether `init` returns the run's initial parameters. False if this machine lacks their pretrained file."""
        return self.start is not None

    def loss_and_grad(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray) -> float:
        """Return the mean cross-entropy of a batch, and compute its gradient. Releases the GIL.

        Args:
            x: The parameters.
            images: The batch's inputs.
            labels: The batch's classes.
            gradient: Overwritten with d loss / dx. For running statistics, it receives the running value minus the
                batch's value.

        Raises:
            InvariantError: If the model has batch normalisation and was built for a smaller batch.
        """
        return self.loss_and_grad_adjusted(x, images, labels, gradient)

    def loss_and_grad_renormalised(
        self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray, strength: float = 1.0
    ) -> float:
        """Run `loss_and_grad` with batch renormalisation (kernels/norm.py), at a `strength` from 0 (off) to 1."""
        return self.loss_and_grad_adjusted(x, images, labels, gradient, renormalisation=strength)

    def loss_and_grad_adjusted(
        self,
        x: np.ndarray,
        images: np.ndarray,
        labels: np.ndarray,
        gradient: np.ndarray,
        adjustment: LogitAdjustment | None = None,
        renormalisation: float = 0.0,
    ) -> float:
        """Run `loss_and_grad_renormalised` with logit adjustment, which changes the gradient but not the result."""
        if len(images) > self.batch:
            raise InvariantError(f"a batch of {len(images)} for a model built for {self.batch}")
        samples = self._samples(images, labels)
        if adjustment is not None:
            if adjustment.ratios.shape != (self.classes,):
                raise InvariantError(f"class ratios of shape {adjustment.ratios.shape} for {self.classes} classes")
            samples = samples._replace(class_ratios=adjustment.ratios, adjustment=float(adjustment.weight))
        if not renormalisation:
            return self._loss_and_grad(x, gradient, samples)
        self._table["renormalises"] = round(100 * renormalisation)
        try:
            return self._loss_and_grad(x, gradient, samples)
        finally:
            self._table["renormalises"] = 0

    def batch_loss(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, scratch: np.ndarray) -> float:
        """Return the loss of `loss_and_grad`, without its backward pass. `scratch` is overwritten like a gradient."""
        flags = self._table[BACKWARD_FLAGS].copy()
        self._table[BACKWARD_FLAGS] = 0
        try:
            return self.loss_and_grad(x, images, labels, scratch)
        finally:
            self._table[BACKWARD_FLAGS] = flags

    def _loss_and_grad(self, x: np.ndarray, gradient: np.ndarray, samples: step.Samples) -> float:
        threads = self._threads_for(len(samples.indices))
        if threads > 1:
            return self._team.loss_and_grad(x, gradient, samples, self.smoothing, threads)
        return step.loss_and_grad(self._table, x, gradient, samples, self.smoothing, self._single_workspace)

    def loss_and_grad_multithreaded(
        self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray
    ) -> float:
        """Run `loss_and_grad` through the multi-threaded code, even with one thread or a very short step."""
        samples = self._samples(images, labels)
        threads = min(self._team.limit, -(-len(images) // LANES))
        return self._team.loss_and_grad(x, gradient, samples, self.smoothing, threads)

    def use_threads(self, count: int) -> None:
        """Compute with up to `count` threads from the next step on, at most as many as the model was built for."""
        self._team.limit = max(1, min(count, len(self._workspaces)))

    def _threads_for(self, batch: int) -> int:
        """Return the number of threads for a step: at most one per 16 samples, and only one if the step is short."""
        # The forward and backward passes together take about three times the multiplications of the forward pass.
        return (
            min(self._team.limit, -(-batch // LANES))
            if 3 * batch * self._multiplications > MULTITHREAD_MULTIPLICATIONS_MIN
            else 1
        )

    @property
    def classes(self) -> int:
        return int(self._table[-1]["out_channels"])

    @property
    def weights(self) -> Mapping[str, slice]:
        """The slice of each trainable layer's weights, by layer name."""
        trainable = [(row["start"], row["end"]) for row in self.segments if row["kind"] == TRAINED]
        return {
            self._layer_name(int(name.partition(".")[0])): slice(slot.start, slot.end)
            for name, slot in self.layout.items()
            if name.endswith(".weight") and any(start <= slot.start < end for start, end in trainable)
        }

    @property
    def hidden_weights(self) -> Sequence[Slot]:
        """The trainable weights of convolutions and dense layers, except those of the output layer."""
        trainable = {span.start for span in self.weights.values()}
        matrices = [slot for slot in self.layout.values() if len(slot.shape) > 1]
        return [slot for slot in matrices[:-1] if slot.start in trainable]

    @property
    def output_biases(self) -> Slot | None:
        """The biases that are added to the logits, one for each class; None if the last layer with weights has none."""
        index, layer = [(index, layer) for index, layer in enumerate(self.layers) if layer.weights][-1]
        slot = self.layout.get(f"{index}.{layer.kind}.bias")
        return slot if slot is not None and slot.shape == (self.classes,) else None

    @property
    def running_variances(self) -> Sequence[tuple[slice, slice]]:
        """The slices of the running mean and the running variance of each batch normalisation."""
        spans = {name: slice(slot.start, slot.end) for name, slot in self.layout.items() if slot.is_statistic}
        return [
            (span, spans[f"{name.removesuffix('.mean')}.variance"])
            for name, span in spans.items()
            if name.endswith(".mean")
        ]

    def dead_relu_fractions(self) -> Mapping[str, float]:
        """Return, for each ReLU layer, the fraction of channels that were 0 on up to 16 of the latest samples."""
        values = self._workspaces[0].values[0]
        dead_fractions = {}
        for row in self._table:
            if row["has_relu"]:
                pixels = row["out_height"] * row["out_width"]
                channels = row["out_channels"]
                output = values[row["output_at"] :][: LANES * pixels * channels]
                is_alive = output.reshape(pixels, channels, LANES).any(axis=(0, 2))
                dead_fractions[self._layer_name(row["layer_index"])] = 1.0 - float(is_alive.mean())
        return dead_fractions

    def _layer_name(self, index: int) -> str:
        return f'layer {index + 1} "{self.layers[index].text}"'

    def diagnose_non_finite(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray) -> str:
        """Describe the first layer that makes the loss of these samples non-finite, or return "" if it is finite."""
        gradient = np.zeros_like(x)
        workspace = self._single_workspace
        chunk_size = workspace.values.shape[0] * LANES  # the number of samples that fit into the workspace
        for first in range(0, len(images), chunk_size):
            samples = self._samples(images[first : first + chunk_size], labels[first : first + chunk_size])
            loss = step.loss_and_grad(self._table, x, gradient, samples, self.smoothing, workspace)
            if not math.isfinite(loss):
                return describe_faulty_layer(self.layers, self._table, x, workspace.values, len(samples.indices))
        return ""

    def evaluate(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray) -> Evaluation:
        """Evaluate the parameters `x` on at least one sample. Allocates 10 bytes per sample."""
        predictions = np.empty(len(images), np.uint16)
        samples = self._samples(images, labels)
        loss = step.evaluate(self._table, x, samples, self._single_workspace, predictions)
        return Evaluation(loss / len(images), float(np.mean(predictions == labels)), predictions)

    def evaluate_with_logits(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray) -> Evaluation:
        """As `evaluate`, and keep the outputs before softmax."""
        last = self._table[-1]
        values = self._single_workspace.values
        chunk_size = values.shape[0] * LANES  # the number of samples that fit into the workspace
        classes = int(last["out_channels"])
        logits = np.empty((len(images), classes), np.float32)
        predictions = np.empty(len(images), np.uint16)
        loss = 0.0
        for first in range(0, len(images), chunk_size):
            chunk = slice(first, first + chunk_size)
            samples = self._samples(images[chunk], labels[chunk])
            loss += step.evaluate(self._table, x, samples, self._single_workspace, predictions[chunk])
            tensor = values[:, last["output_at"] :][:, : LANES * classes].reshape(-1, classes, LANES)
            logits[chunk] = tensor.transpose(0, 2, 1).reshape(-1, classes)[: len(images[chunk])]
        count = max(1, len(images))
        return Evaluation(loss / count, int(np.sum(predictions == labels)) / count, predictions, logits=logits)

    def logits(self, x: np.ndarray, images: np.ndarray) -> np.ndarray:
        """Return the outputs for n images, before softmax: float32[n, classes]."""
        return np.asarray(self.evaluate_with_logits(x, images, np.zeros(len(images), np.uint16)).logits)

    def _samples(self, images: np.ndarray, labels: np.ndarray) -> step.Samples:
        """Wrap samples in read-only views, so that Numba does not compile a second version for writable arrays."""
        indices = self._indices[: len(images)] if len(images) <= len(self._indices) else np.arange(len(images))
        label_view = labels.astype(np.uint16, copy=False).view()  # other types would trigger a recompilation
        rows = images.reshape(len(images), len(self._scale))
        scale = self._scale
        if rows.dtype.kind == "f":
            rows = np.ascontiguousarray(rows, np.float32).view(np.uint8)
            scale = self._feature_scale
        views = rows, label_view, indices
        for view in views:
            view.setflags(write=False)
        return step.Samples(*views, scale, self._shift)


def build_model(
    layers: Sequence[Layer],
    mean: Sequence[float],
    std: Sequence[float],
    *,
    batch: int = 256,
    winograd: int = 4,
    smoothing: float = 0.0,
    threads: int = 1,
    frozen: Collection[str] = (),
    start: Mapping[str, np.ndarray] | None = MappingProxyType({}),
) -> Model:
    """Build a model whose input is (pixel / 255 - mean) / std, or (feature - mean) / std.

    Args:
        layers: The result of `resolve_layers`.
        mean: The input's mean for each channel.
        std: The input's standard deviation for each channel.
        batch: Samples per step. It is a limit only with batch normalisation, which needs the whole batch at once.
        winograd: The largest m of F(m x m, 3 x 3) to use if it is accurate enough. 0 selects direct convolution.
        smoothing: The amount of label smoothing.
        threads: The most threads that may share a batch. At most one per 16 samples is used.
        frozen: The names of parameters that are not trained.
        start: Pretrained initial parameters by name, or None if other nodes have them and this machine does not.

    Raises:
        SpecError: If the model needs too much memory.
    """
    link()
    height, width, _ = layers[0].input
    mean_by_channel, std_by_channel = np.asarray(mean, np.float64), np.asarray(std, np.float64)
    layout = parameter_layout(layers)
    threads = max(1, min(threads, -(-batch // LANES), team.TEAM_MAX))
    table, full_sizes = plan(layers, layout, batch, winograd_up_to(winograd), frozen)
    # A single-threaded step runs the full batch on the first thread. Any other thread gets at most half a batch.
    half_sizes = plan(layers, layout, -(-batch // 2), winograd_up_to(winograd), frozen)[1]
    thread_workspaces = workspaces([full_sizes] + [half_sizes] * (threads - 1))
    needs_whole_batch = any(layer.kind == "batchnorm" for layer in layers)
    return Model(
        layers=tuple(layers),
        layout=layout,
        dim=list(layout.values())[-1].end,
        segments=_segments(layout, frozen),
        smoothing=smoothing,
        batch=batch if needs_whole_batch else math.inf,
        _indices=np.arange(batch),
        start=start,
        _table=table,
        _scale=np.tile(1 / (255 * std_by_channel), height * width).astype(np.float32),
        _feature_scale=np.tile(1 / std_by_channel, height * width).astype(np.float32),
        _shift=np.tile(-mean_by_channel / std_by_channel, height * width).astype(np.float32),
        _workspaces=thread_workspaces,
        _single_workspace=thread_workspaces[0]._replace(size=1),
        _team=Team(table, thread_workspaces),
        _multiplications=sum(layer.products for layer in layers),
    )


def _segments(layout: Mapping[str, Slot], frozen: Collection[str]) -> np.ndarray:
    """Return SEGMENT records for all parameters that are not frozen, merging adjacent ones of the same kind."""
    segments: list[list[int]] = []  # [start, end, kind] of each segment
    for name, slot in layout.items():
        if name in frozen:
            continue
        kind = STATISTIC if slot.is_statistic else TRAINED
        if segments and segments[-1][1:] == [slot.start, kind]:
            segments[-1][1] = slot.end
        else:
            segments.append([slot.start, slot.end, kind])
    return np.array([tuple(row) for row in segments], SEGMENT)
