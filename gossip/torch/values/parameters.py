"""Presents a PyTorch model's trained parameters and running statistics as the flat vector that members exchange.

A model's description lists the names and shapes of the exchanged tensors. Members compare frozen parameters by a digest
(an exact hash), or by a sketch (random projections, which tolerate rounding).
"""

import functools
import hashlib
import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import nn
from torch.optim import SGD, Optimizer

from gossip.codec.projections import Tensor
from gossip.errors import SpecError
from gossip.loop.model.fingerprint import FLOAT_STORAGE
from gossip.loop.model.frozen_part import DIGEST_PREFIX, FrozenPart
from gossip.loop.model.limits import is_streamed
from gossip.loop.model.mirror import Vector
from gossip.loop.model.sketches import sketch
from gossip.loop.model.user_model import UserModel, describe_tensors, without_external_tensors
from gossip.rule import Rule
from gossip.swarm.protocol.interface.messages import FROZEN_SKETCH_BYTES_MAX, UNFROZEN_BYTES_MAX
from gossip.torch.optim.adam import Moments, adam_moments, find_adam_optimizers
from gossip.torch.optim.optimizers import Optimizers, parameter_owners, unwrap_optimizers
from gossip.torch.side_effects import evaluate
from gossip.torch.values.device import TorchModel
from gossip.torch.values.frozen_values import is_replaced_by_peft, storage_name, stored_tensors
from gossip.torch.values.moving_average import has_average
from gossip.torch.values.tensors import Rows, Tensors
from gossip.torch.values.trained_values import TrainedValues

RUNNING_STATISTIC_NAMES = ("running_mean", "running_var")  # buffers that training changes
SAMPLE_SIZE = 1024  # values of a tensor that enter its digest or sketch


def user_model(
    model: nn.Module,
    optimizer: Optimizers,
    loss: Callable[[], float] | None = None,
    shared_buffers: Sequence[str] = (),
    rule: Rule | None = None,
    values: TrainedValues | None = None,
) -> UserModel:
    """Describe a PyTorch model as a `UserModel`.

    Tied parameters are exchanged once, and frozen parameters only after a member unfreezes them. SGD's momentum and
    Adam's second moments are averaged too. Averaging Adam's first moments would destroy training.

    Args:
        model: The unwrapped module.
        optimizer: One optimizer or several. The first decides which optimizer state is averaged.
        loss: Evaluates the model on held-out samples.
        shared_buffers: Names of buffers to exchange in addition to running statistics.
        rule: The update rule. Without one, even a large model is copied instead of streamed; see loop/model/limits.py.
        values: The model's `TrainedValues`, if they exist already.

    Raises:
        SpecError: If the model has nothing to train, is too large or is not wholly in this process, or if a shared
            buffer cannot be averaged.
    """
    values = values or TrainedValues(model, optimizer)
    parameters = dict(model.named_parameters()) | values.external
    trained = frozenset(name for name, parameter in parameters.items() if parameter.requires_grad)
    if trained <= values.external.keys():
        raise SpecError("this model has no parameters that require a gradient; expected at least one")
    is_streamed(sum(parameters[name].numel() for name in trained), rule)  # raises if the model is too large
    for name, parameter in parameters.items():
        if parameter.is_meta:
            raise SpecError(f"{name} is on the meta device: expected a model whose weights are all loaded")
        if name in trained and type(parameter).__name__ == "DTensor":
            raise SpecError(f"{name} is split across processes, but a swarm's member needs the whole model")
        if name in trained and not parameter.is_floating_point():
            raise SpecError(f"{name} has dtype {_dtype_name(parameter)}: expected parameters of floating-point numbers")
    float_buffers = [name for name, buffer in model.named_buffers() if buffer.is_floating_point()]
    if isinstance(shared_buffers, str) or not {*shared_buffers} <= {*float_buffers}:
        raise SpecError(
            f"shared_buffers={shared_buffers!r}: expected a list of names from model.named_buffers(), of buffers with "
            "floating-point numbers; give all members the same values in other buffers"
        )
    buffers = [
        name for name, _ in model.named_buffers() if name.endswith(RUNNING_STATISTIC_NAMES) or name in shared_buffers
    ]
    buffers += values.average.names
    builder = _ModelBuilder(model, unwrap_optimizers(optimizer), loss, parameters, buffers, trained, rule, values)
    frozen = [parameter for name, parameter in parameters.items() if name not in trained]
    names = (*builder.description(), *([DIGEST_PREFIX + _digest(frozen)] if frozen else []))
    return replace(builder, names=names).build(0)  # 0: no frozen parameter has been unfrozen yet


@dataclass(frozen=True, slots=True)
class _ModelBuilder:
    """Builds a `UserModel` for any set of unfrozen parameters.

    Attributes:
        buffers: The names of the exchanged buffers, and of the moving average's tensors.
        trained: The names of the parameters that were trainable when the swarm began.
        names: The swarm's description of the model.
    """

    model: nn.Module
    optimizers: Sequence[Optimizer]
    loss: Callable[[], float] | None
    parameters: Mapping[str, nn.Parameter]
    buffers: Sequence[str]
    trained: frozenset[str]
    rule: Rule | None
    values: TrainedValues
    names: tuple[str, ...] = ()

    def description(self) -> tuple[str, ...]:
        """Return a line with the name and shape of each exchanged tensor."""
        tensors = [(name, parameter) for name, parameter in self.parameters.items() if name in self.trained]
        tensors += [(name, self._buffer(name)) for name in self.buffers]
        return describe_tensors((name, tensor.shape) for name, tensor in tensors)

    def with_layout(self, names: tuple[str, ...], unfrozen: int) -> UserModel | None:
        """Build the `UserModel` for a swarm's description `names`, or return None if this model does not match it.

        `unfrozen` is the bit mask of the frozen tensors that the swarm exchanges too. See `UserModel.with_layout`.
        """
        if names == self.names:
            return self.build(unfrozen)
        average = self.values.average
        if average.is_optional and average.names.keys() & set(self.buffers) and not has_average(names):
            builder = replace(self, buffers=[name for name in self.buffers if name not in average.names])
            digest = self.names[len(self.description()) :]
            return replace(builder, names=(*builder.description(), *digest)).with_layout(names, unfrozen)
        external = self.trained & self.values.external.keys()
        if external and names == without_external_tensors(names):
            internal = {name: parameter for name, parameter in self.parameters.items() if name not in external}
            builder = replace(self, parameters=internal, trained=self.trained - external)
            digest = self.names[len(self.description()) :]
            return replace(builder, names=(*builder.description(), *digest)).with_layout(names, unfrozen)
        if not names[-1].startswith(DIGEST_PREFIX):
            return None
        swarm_trained = frozenset(line.rpartition(" ")[0] for line in names).intersection(self.parameters)
        for builder in replace(self, names=names), replace(self, names=names, trained=swarm_trained):
            if builder.description() == names[:-1] and len(builder.trained) < len(self.parameters):
                return builder.build(unfrozen)
        return None

    def build(self, unfrozen: int) -> UserModel:
        """Build the `UserModel` that also exchanges the tensors in the mask `unfrozen`; see `FrozenPart`."""
        frozen = [tensor for name, tensor in self.parameters.items() if name not in self.trained]
        bit_count = min(len(frozen), 8 * UNFROZEN_BYTES_MAX)
        mask_bits = {tensor: 1 << (index * bit_count // len(frozen)) for index, tensor in enumerate(frozen)}
        unfrozen_tensors = {
            tensor for tensor, bit in mask_bits.items() if bit & unfrozen and tensor.is_floating_point()
        }
        trained = [
            tensor for tensor in self.parameters.values() if tensor not in mask_bits or tensor in unfrozen_tensors
        ]
        still_frozen = {tensor: bit for tensor, bit in mask_bits.items() if tensor not in unfrozen_tensors}
        statistics = {name: self._buffer(name) for name in self.buffers}
        variance_indices = {
            index for index, name in enumerate(statistics, len(trained)) if name.endswith("running_var")
        }

        def lower_bound(rows: Rows) -> torch.Tensor | None:
            """Let a stale update at most halve a running variance. A negative variance would give NaN."""
            return rows.of(tensors.all()[rows.tensor]).float() / 2 if rows.tensor in variance_indices else None

        tensors: Tensors = Tensors(
            lambda: [*trained, *self._checked_buffers()],
            len(trained),
            lower_bound,
            self.values.copies,
            bounded=variance_indices,
        )
        self.values.frozen.ignore(unfrozen_tensors)
        changed = self.values.frozen.changed
        spans = {
            name: slice(start, start + tensor.numel())
            for (name, tensor), start in zip(statistics.items(), tensors.starts[len(trained) :], strict=True)
        }
        coefficient = _momentum_coefficient(self.optimizers[0])
        positioned_tensors = zip(tensors.starts, tensors.all(), strict=True)
        adams = find_adam_optimizers(self.optimizers)
        norms = _running_variances(spans)
        uses_streaming = is_streamed(tensors.size, self.rule)
        # A streamed model leaves quantized moments alone, since they would need a float32 copy.
        find_moments = functools.partial(adam_moments, adams, with_quantized=False) if adams else None
        used_frozen = [
            tensor
            for name, tensor in self.parameters.items()
            if tensor in still_frozen and not is_replaced_by_peft(name)
        ]
        has_rounded_frozen_weights = any(
            tensor.dtype == torch.float16 or storage_name(tensor) != FLOAT_STORAGE for tensor in still_frozen
        )
        frozen_sketch = b""
        if still_frozen:
            frozen_sketch = sketch([sketch_sample(tensor) for tensor in used_frozen], FROZEN_SKETCH_BYTES_MAX - 1)
        return UserModel(
            names=self.names,
            tensors=tensors,
            shapes=[Tensor.of(start, tensor.shape) for start, tensor in positioned_tensors if tensor.numel()],
            running_variances=norms,
            momentum=Tensors(_momentum_lookup(self.optimizers, trained))
            if coefficient and not uses_streaming
            else None,
            has_momentum=coefficient > 0,
            second_moments=_second_moments(adams, trained) if adams and not uses_streaming else None,
            loss=None if self.loss is None else functools.partial(evaluate, self.model, self.loss),
            shared_buffers=[span for name, span in spans.items() if not name.endswith(RUNNING_STATISTIC_NAMES)],
            frozen=FrozenPart(
                unfrozen=unfrozen,
                full_mask=(1 << bit_count) - 1,
                newly_trained_mask=lambda: sum(
                    {bit for tensor, bit in still_frozen.items() if tensor.requires_grad or tensor in changed}
                ),
                sketch=frozen_sketch,
                has_unstable_digest=has_rounded_frozen_weights or len(used_frozen) < len(still_frozen),
                names=[name for name, tensor in self.parameters.items() if tensor in still_frozen],
            ),
            buffers_start=tensors.starts[len(trained)] if statistics else None,
            is_bfloat16=all(tensor.dtype == torch.bfloat16 for tensor in tensors.all()),
            device=TorchModel(tensors, len(trained), find_moments, norms) if uses_streaming else None,
            with_layout=self.with_layout,
            first_non_finite_tensor=lambda: self._first_invalid(tensors.all()),
        )

    def _first_invalid(self, exchanged: Sequence[torch.Tensor]) -> str:
        """Return the name of the first tensor that holds NaN or infinity, or "" if there is none.

        Testing only the minimum and maximum finds such values without allocating a mask of the tensor's size.
        """
        names = {tensor: name for name, tensor in (*self.parameters.items(), *self.model.named_buffers())}
        for tensor in exchanged:
            if tensor.numel() and not (tensor.detach().min().isfinite() & tensor.detach().max().isfinite()):
                return names.get(tensor, "a buffer")
        return ""

    def _checked_buffers(self) -> list[torch.Tensor]:
        """Return the current buffers, after checking that no trained parameter was replaced.

        Moving a model to another device keeps its parameters, but creates new buffers.
        """
        current = [
            *self.model.parameters(),
            *(parameter for name, parameter in self.values.external.items() if name in self.trained),
        ]
        if len(current) != len(self.parameters) or any(
            map(operator.is_not, current, self.parameters.values(), strict=True)
        ):
            original = set(self.parameters.values())
            trained = [parameter for name, parameter in self.parameters.items() if name in self.trained]
            has_new_parameters = any(parameter.requires_grad and parameter not in original for parameter in current)
            if not set(current).issuperset(trained) or has_new_parameters:
                raise SpecError(
                    "the model has other parameters than when it joined the swarm: leave the swarm, and join again"
                )
        return [self._buffer(name) for name in self.buffers]

    def _buffer(self, name: str) -> torch.Tensor:
        average = self.values.average
        return average.tensor(name) if name in average.names else self.model.get_buffer(name)


def _running_variances(spans: Mapping[str, slice]) -> list[tuple[slice, slice]]:
    """Return the spans of each BatchNorm layer's running mean and running variance in the flat vector."""
    mean_names = {name: name.replace("running_var", "running_mean") for name in spans if name.endswith("running_var")}
    return [(spans[mean], spans[name]) for name, mean in mean_names.items() if mean in spans]


def _momentum_coefficient(optimizer: Optimizer) -> float:
    """Return SGD's momentum coefficient, or 0 for other optimizers."""
    if not isinstance(optimizer, SGD):
        return 0.0
    return min(0.999, max(float(group["momentum"]) for group in optimizer.param_groups))


def _momentum_lookup(
    optimizers: Sequence[Optimizer], trained: Sequence[nn.Parameter]
) -> Callable[[], list[torch.Tensor]]:
    """Return a function that looks up SGD's momentum buffers.

    Missing buffers are created as zeros, which SGD treats like no buffer unless it uses dampening.
    """
    optimizers = [optimizer for optimizer in optimizers if isinstance(optimizer, SGD)]
    # Buffers that no optimizer uses are kept here, because an optimizer's `state_dict` fails if it has state for
    # parameters that it does not hold.
    placeholders: dict[nn.Parameter, dict[str, torch.Tensor]] = {}

    def find() -> list[torch.Tensor]:
        buffers = []
        owners = parameter_owners(optimizers)
        for parameter in trained:
            optimizer, group = owners.get(parameter, (None, {}))
            if optimizer and group["momentum"] and (not group["dampening"] or optimizer.state.get(parameter)):
                state = optimizer.state[parameter]
                placeholders.pop(parameter, None)
            else:
                state = placeholders.setdefault(parameter, {})
            if state.get("momentum_buffer") is None:
                state["momentum_buffer"] = torch.zeros_like(parameter)
            buffers.append(state["momentum_buffer"])
        return buffers

    return find


def _second_moments(adams: Sequence[Optimizer], trained: Sequence[nn.Parameter]) -> Tensors:
    moments_by_parameter: dict[torch.Tensor, Moments] = {}
    placeholders: dict[int, torch.Tensor] = {}  # for parameters that no Adam holds, or that have had no gradient yet

    def find() -> list[torch.Tensor]:
        nonlocal moments_by_parameter
        second_moments = []
        moments_by_parameter = adam_moments(adams, with_quantized=True)
        for index, parameter in enumerate(trained):
            squares = moments_by_parameter[parameter].second_moments() if parameter in moments_by_parameter else None
            if squares is not None:
                placeholders.pop(index, None)
            elif index not in placeholders:
                placeholders[index] = torch.zeros_like(parameter, requires_grad=False)
            second_moments.append(placeholders[index] if squares is None else squares)
        return second_moments

    def lower_bound(rows: Rows) -> torch.Tensor | None:
        # The state is empty if the user has reset the optimizer.
        if rows.tensor in placeholders or not (moments := moments_by_parameter[trained[rows.tensor]]).state:
            return None
        return rows.of(moments.first_moments()).float().square().mul_(moments.lower_bound_factor())

    def store(index: int) -> None:
        if (
            index not in placeholders
            and (moments := moments_by_parameter[trained[index]]).state
            and moments.is_quantized
        ):
            moments.store_quantized(tensors.all()[index])

    tensors = Tensors(find, lower_bound=lower_bound, on_change=store, bounded=range(len(trained)))
    return tensors


def sketch_sample(tensor: torch.Tensor) -> Vector:
    """Return up to SAMPLE_SIZE evenly spaced values as float32. Complex values lose their imaginary parts."""
    return _digest_sample(tensor).real.float().numpy()


def _digest_sample(tensor: torch.Tensor) -> torch.Tensor:
    """Return evenly spaced values in their own dtype, on the CPU.

    Digests are stored and compared with those of released versions, so this stride cannot change. That is why
    `blocks.strided_sample`, whose odd stride reaches more columns of a matrix, is not used here.
    """
    numbers = stored_tensors(tensor)[0].reshape(-1)
    return numbers[:: max(1, numbers.numel() // SAMPLE_SIZE)][:SAMPLE_SIZE].cpu()


def _digest(frozen: Sequence[nn.Parameter]) -> str:
    """Hash a sample of each frozen parameter, rounded to bfloat16, since members may load the model in that dtype.

    A copy in float16 has been rounded twice, and gets another digest. It is recognised by its sketch.
    """
    digest = hashlib.sha256()
    for parameter in frozen:
        digest.update(_hash_input(parameter, _digest_sample(parameter)))
    return digest.hexdigest()[:16]


def _hash_input(tensor: torch.Tensor, sample: torch.Tensor) -> bytes:
    rounded = sample.to(torch.bfloat16).view(torch.int16) if sample.is_floating_point() else sample
    return f"{'x'.join(map(str, tensor.shape)) or '1'} ".encode() + rounded.numpy().tobytes()


def _dtype_name(tensor: torch.Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")
