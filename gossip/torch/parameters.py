"""What members exchange of a PyTorch model: its trained parameters and the statistics of its norms, as one vector."""

from __future__ import annotations

import functools
import hashlib
import operator
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import nn
from torch.optim import SGD, Optimizer

from gossip.codec.projections import Tensor
from gossip.errors import SpecError
from gossip.loop.fingerprint import FLOATS
from gossip.loop.frozen_part import DIGEST, FrozenPart
from gossip.loop.limits import is_streamed
from gossip.loop.mirror import Vector
from gossip.loop.sketches import sketch
from gossip.loop.user_model import UserModel, without_outside
from gossip.protocol.interface.messages import FROZEN_SKETCH_BYTES_MAX, UNFROZEN_BYTES_MAX
from gossip.rule import Rule
from gossip.torch.adam import Moments, adams_among, moments_of
from gossip.torch.device import TorchModel
from gossip.torch.frozen_values import is_unused, storage_of, stored_tensors
from gossip.torch.optimizers import OneOrMore, holders, listed
from gossip.torch.side_effects import evaluate
from gossip.torch.tensors import Rows, Tensors
from gossip.torch.trained_values import TrainedValues

STATISTICS = ("running_mean", "running_var")  # buffers that training changes
SAMPLED = 1024  # numbers of a tensor that its digest or sketch is made from
NAMES_BYTES_MAX = 30_000  # a swarm's experiment is sent in one message of 64 KiB


def user_model(
    model: nn.Module,
    optimizer: OneOrMore,
    loss: Callable[[], float] | None = None,
    shared_buffers: Sequence[str] = (),
    rule: Rule | None = None,
    values: TrainedValues | None = None,
) -> UserModel:
    """What to exchange: tied parameters once, frozen ones not until somebody unfreezes them.

    Of torch.optim.SGD its momentum is averaged too, of Adam and AdamW the second moments: averaging the first ones
    destroys training. Among several optimizers the first one decides which. Raises SpecError where nothing is to be
    trained, where it is not in this process, or where `shared_buffers` names something that cannot be averaged.
    rule: of a live member, whose model is streamed if it is large; loop/limits.py may refuse it.
    """
    values = values or TrainedValues(model, optimizer)
    parameters = dict(model.named_parameters()) | values.outside
    trained = frozenset(name for name, each in parameters.items() if each.requires_grad)
    if trained <= values.outside.keys():
        raise SpecError("this model has no parameters that require a gradient; expected some to train")
    is_streamed(sum(parameters[name].numel() for name in trained), rule)
    for name, each in parameters.items():
        if each.is_meta:
            raise SpecError(f"{name} is on the meta device: expected a model whose weights are all loaded")
        if name in trained and type(each).__name__ == "DTensor":
            raise SpecError(f"{name} is spread over processes, and a member of a swarm is one process")
        if name in trained and not each.is_floating_point():
            raise SpecError(f"{name} is of {_type_of(each)}: expected parameters of floating-point numbers")
    floats = [name for name, each in model.named_buffers() if each.is_floating_point()]
    if isinstance(shared_buffers, str) or not {*shared_buffers} <= {*floats}:
        raise SpecError(
            f"shared_buffers={shared_buffers!r}: expected a list of names from model.named_buffers(), of buffers with "
            "floating-point numbers; give all members the same values in other buffers"
        )
    buffers = [name for name, _ in model.named_buffers() if name.endswith(STATISTICS) or name in shared_buffers]
    parts = _Parts(model, listed(optimizer), loss, parameters, buffers, trained, rule, values)
    frozen = [each for name, each in parameters.items() if name not in trained]
    names = (*parts.description(), *([DIGEST + _digest(frozen)] if frozen else []))
    return replace(parts, names=names).exchanged(0)


@dataclass(frozen=True, slots=True)
class _Parts:
    """buffers: those that are exchanged. trained: the parameters that were when the swarm began, as `names` say."""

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
        """Without the digest of the frozen parameters."""
        tensors = [(name, each) for name, each in self.parameters.items() if name in self.trained]
        tensors += [(name, self.model.get_buffer(name)) for name in self.buffers]
        return tuple(_shortened([f"{name} {_shape(each)}" for name, each in tensors]))

    def remade(self, names: tuple[str, ...], unfrozen: int) -> UserModel | None:
        """See `UserModel.remade`."""
        if names == self.names:
            return self.exchanged(unfrozen)
        if (outside := self.trained & self.values.outside.keys()) and names == without_outside(names):
            inside = {name: each for name, each in self.parameters.items() if name not in outside}
            parts = replace(self, parameters=inside, trained=self.trained - outside)
            digest = self.names[len(self.description()) :]
            return replace(parts, names=(*parts.description(), *digest)).remade(names, unfrozen)
        if not names[-1].startswith(DIGEST):
            return None
        named = frozenset(line.rpartition(" ")[0] for line in names).intersection(self.parameters)
        for parts in replace(self, names=names), replace(self, names=names, trained=named):
            if parts.description() == names[:-1] and len(parts.trained) < len(self.parameters):
                return parts.exchanged(unfrozen)
        return None

    def exchanged(self, unfrozen: int) -> UserModel:
        """unfrozen: a mask of `FrozenPart`."""
        frozen = [each for name, each in self.parameters.items() if name not in self.trained]
        count = min(len(frozen), 8 * UNFROZEN_BYTES_MAX)
        bits = {each: 1 << number * count // len(frozen) for number, each in enumerate(frozen)}
        added = {each for each, bit in bits.items() if bit & unfrozen and each.is_floating_point()}
        trained = [each for each in self.parameters.values() if each not in bits or each in added]
        rest = {each: bit for each, bit in bits.items() if each not in added}
        statistics = {name: self.model.get_buffer(name) for name in self.buffers}
        variances = {number for number, name in enumerate(statistics, len(trained)) if name.endswith("running_var")}

        def at_least(rows: Rows) -> torch.Tensor | None:
            """A change is some steps old, and a variance may have shrunk since. Below 0, evaluations would give NaN."""
            return rows.of(tensors.all()[rows.tensor]).float() / 2 if rows.tensor in variances else None

        tensors: Tensors = Tensors(
            lambda: [*trained, *self._checked_buffers()], len(trained), at_least, self.values.copies
        )
        self.values.frozen.ignore(added)
        changed = self.values.frozen.changed
        spans = {
            name: slice(start, start + each.numel())
            for (name, each), start in zip(statistics.items(), tensors.starts[len(trained) :], strict=True)
        }
        coefficient = _momentum_coefficient(self.optimizers[0])
        placed = zip(tensors.starts, tensors.all(), strict=True)
        adams, norms = adams_among(self.optimizers), _running_variances(spans)
        streams = is_streamed(tensors.size, self.rule)
        used = [each for name, each in self.parameters.items() if each in rest and not is_unused(name)]
        is_rounded = any(each.dtype == torch.float16 or storage_of(each) != FLOATS for each in rest)
        return UserModel(
            names=self.names,
            tensors=tensors,
            shapes=[Tensor.of(start, each.shape) for start, each in placed if each.numel()],
            running_variances=norms,
            momentum=Tensors(_momentum(self.optimizers, trained)) if coefficient and not streams else None,
            momentum_coefficient=coefficient,
            second_moments=_second_moments(adams, trained) if adams and not streams else None,
            loss=None if self.loss is None else functools.partial(evaluate, self.model, self.loss),
            shared_buffers=[span for name, span in spans.items() if not name.endswith(STATISTICS)],
            frozen=FrozenPart(
                unfrozen=unfrozen,
                possible=(1 << count) - 1,
                thawed=lambda: sum({bit for each, bit in rest.items() if each.requires_grad or each in changed}),
                sketch=sketch([sampled(each) for each in used], FROZEN_SKETCH_BYTES_MAX - 1) if rest else b"",
                has_unstable_digest=is_rounded or len(used) < len(rest),
                names=[name for name, each in self.parameters.items() if each in rest],
            ),
            buffers_start=tensors.starts[len(trained)] if statistics else None,
            is_bfloat16=all(each.dtype == torch.bfloat16 for each in tensors.all()),
            device=TorchModel(tensors, len(trained), adams, norms) if streams else None,
            remade=self.remade,
            first_invalid=lambda: self._first_invalid(tensors.all()),
        )

    def _first_invalid(self, exchanged: Sequence[torch.Tensor]) -> str:
        """See `UserModel.first_invalid`. The extremes show any NaN or infinity, and take no memory."""
        names = {each: name for name, each in (*self.parameters.items(), *self.model.named_buffers())}
        for each in exchanged:
            if each.numel() and not (each.detach().min().isfinite() & each.detach().max().isfinite()):
                return names.get(each, "a buffer")
        return ""

    def _checked_buffers(self) -> list[torch.Tensor]:
        """A model that moves to another device keeps its parameters, and gets new buffers."""
        now = [*self.model.parameters(), *(each for name, each in self.values.outside.items() if name in self.trained)]
        if len(now) != len(self.parameters) or any(map(operator.is_not, now, self.parameters.values())):
            known = set(self.parameters.values())
            trained = [each for name, each in self.parameters.items() if name in self.trained]
            if not {*now}.issuperset(trained) or any(each.requires_grad and each not in known for each in now):
                raise SpecError(
                    "the model has other parameters than when it joined the swarm: leave it, and join again"
                )
        return [self.model.get_buffer(name) for name in self.buffers]


def _running_variances(spans: Mapping[str, slice]) -> list[tuple[slice, slice]]:
    means = {name: name.replace("running_var", "running_mean") for name in spans if name.endswith("running_var")}
    return [(spans[mean], spans[name]) for name, mean in means.items() if mean in spans]


def _momentum_coefficient(optimizer: Optimizer) -> float:
    """The coefficient of momentum that may be averaged; 0 for optimizers that have none."""
    if not isinstance(optimizer, SGD):
        return 0.0
    return min(0.999, max(float(group["momentum"]) for group in optimizer.param_groups))


def _momentum(optimizers: Sequence[Optimizer], trained: Sequence[nn.Parameter]) -> Callable[[], list[torch.Tensor]]:
    """Finds SGD's momentum. Before its first step it is 0, which SGD takes like none unless it has dampening."""
    optimizers = [each for each in optimizers if isinstance(each, SGD)]
    # An optimizer's state_dict fails where it has a state for parameters that it does not hold.
    spare: dict[nn.Parameter, dict[str, torch.Tensor]] = {}

    def find() -> list[torch.Tensor]:
        found, held = [], holders(optimizers)
        for each in trained:
            optimizer, group = held.get(each, (None, {}))
            if optimizer and group["momentum"] and (not group["dampening"] or optimizer.state.get(each)):
                state = optimizer.state[each]
                spare.pop(each, None)
            else:
                state = spare.setdefault(each, {})
            if state.get("momentum_buffer") is None:
                state["momentum_buffer"] = torch.zeros_like(each)
            found.append(state["momentum_buffer"])
        return found

    return find


def _second_moments(adams: Sequence[Optimizer], trained: Sequence[nn.Parameter]) -> Tensors:
    held: dict[torch.Tensor, Moments] = {}
    spare: dict[int, torch.Tensor] = {}  # for parameters that no Adam holds, or that have had no gradient yet

    def find() -> list[torch.Tensor]:
        nonlocal held
        found, held = [], moments_of(adams, with_quantized=True)
        for number, each in enumerate(trained):
            squares = held[each].squares() if each in held else None
            if squares is not None:
                spare.pop(number, None)
            elif number not in spare:
                spare[number] = torch.zeros_like(each, requires_grad=False)
            found.append(spare[number] if squares is None else squares)
        return found

    def at_least(rows: Rows) -> torch.Tensor | None:
        if rows.tensor in spare or not (moments := held[trained[rows.tensor]]).state:  # the user may have reset it
            return None
        return rows.of(moments.means()).float().square().mul_(moments.bound())

    def store(number: int) -> None:
        if number not in spare and (moments := held[trained[number]]).state and moments.is_quantized:
            moments.quantize(tensors.all()[number])

    tensors = Tensors(find, least=at_least, on_change=store)
    return tensors


def sampled(tensor: torch.Tensor) -> Vector:
    """Up to SAMPLED of its numbers, evenly spread, as float32; of complex numbers the real parts."""
    return _some_of(tensor).real.float().numpy()


def _some_of(tensor: torch.Tensor) -> torch.Tensor:
    numbers = stored_tensors(tensor)[0].reshape(-1)
    return numbers[:: max(1, numbers.numel() // SAMPLED)][:SAMPLED].cpu()


def _digest(frozen: Sequence[nn.Parameter]) -> str:
    """Of some numbers of each, rounded to bfloat16: members may keep the same pretrained model in that type.

    A copy in float16 has been rounded twice, and gets another digest. It is recognised by its sketch.
    """
    found = hashlib.sha256()
    for each in frozen:
        found.update(_hashed(each, _some_of(each)))
    return found.hexdigest()[:16]


def _hashed(tensor: torch.Tensor, some: torch.Tensor) -> bytes:
    kept = some.to(torch.bfloat16).view(torch.int16) if some.is_floating_point() else some
    return f"{_shape(tensor)} ".encode() + kept.numpy().tobytes()


def _shortened(names: Sequence[str]) -> Sequence[str]:
    """The names; of a model with thousands, like layers counted together, and a digest that knows their order."""
    if sum(map(len, names)) <= NAMES_BYTES_MAX:
        return names
    parts = (name.rpartition(" ") for name in names)
    alike = Counter(f"{re.sub(r'[0-9]+', '#', path)} {shape}" for path, _, shape in parts)
    order = hashlib.sha256("\n".join(names).encode()).hexdigest()[:16]
    return [*(f"{count} of {name}" for name, count in alike.items()), f"tensors in the order {order}"]


def _shape(tensor: torch.Tensor) -> str:
    return "x".join(map(str, tensor.shape)) or "1"


def _type_of(tensor: torch.Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")
