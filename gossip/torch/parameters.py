"""What members exchange of a PyTorch model: its trained parameters and the statistics of its norms, as one vector."""

from __future__ import annotations

import hashlib
import itertools
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
from torch import nn
from torch.optim import SGD, Adam, AdamW, Optimizer, RMSprop

from gossip.errors import SpecError
from gossip.loop.external_trainer import UserModel
from gossip.mixing.second_moments import least
from gossip.torch.tensors import Rows, Tensors

STATISTICS = ("running_mean", "running_var")  # buffers that training changes
SAMPLED = 1024  # numbers of each frozen parameter that the digest is made from
NAMES_BYTES_MAX = 30_000  # a swarm's experiment is told in one message of 64 KiB


def user_model(model: nn.Module, optimizer: Optimizer, loss: Callable[[], float] | None = None) -> UserModel:
    """What to exchange: tied parameters once, frozen ones not at all.

    Of torch.optim.SGD its momentum is averaged too, of Adam and AdamW the second moments: averaging the first ones
    destroys training. Raises SpecError where nothing is to be trained, or where it is not in this process.
    """
    trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
    if not trained:
        raise SpecError("this model has no parameters that require a gradient; expected some to train")
    for name, each in trained.items():
        if type(each).__name__ == "DTensor":
            raise SpecError(f"{name} is spread over processes, and a member of a swarm is one process")
        if not each.is_floating_point():
            raise SpecError(f"{name} is of {_type_of(each)}: expected parameters of floating-point numbers")
    statistics = {name: each for name, each in model.named_buffers() if name.endswith(STATISTICS)}
    coefficient = _momentum_coefficient(optimizer)
    names = [f"{name} {_shape(each)}" for name, each in itertools.chain(trained.items(), statistics.items())]
    frozen = [each for each in model.parameters() if not each.requires_grad]
    variances = {number for number, name in enumerate(statistics, len(trained)) if name.endswith("running_var")}

    def at_least(rows: Rows) -> torch.Tensor | None:
        """A change is some steps old, and a variance may have shrunk since. Below 0, an evaluation would give NaN."""
        return rows.of(numbers.all()[rows.tensor]).float() / 2 if rows.tensor in variances else None

    numbers: Tensors = Tensors(_finder(model, list(trained.values()), list(statistics)), len(trained), at_least)
    return UserModel(
        names=(*_shortened(names), *([f"frozen parameters {_digest(frozen)}"] if frozen else [])),
        numbers=numbers,
        running_variances=_running_variances(statistics, numbers.starts[len(trained) :]),
        momentum=Tensors(_momentum(optimizer, trained.values())) if coefficient else None,
        momentum_coefficient=coefficient,
        second_moments=_second_moments(optimizer, list(trained.values())),
        loss=None if loss is None else _evaluated(model, loss),
        shortens_steps=_is_in_proportion(optimizer, trained.values()),
    )


def _is_in_proportion(optimizer: Optimizer, trained: Iterable[nn.Parameter]) -> bool:
    """Whether all that is trained makes steps in proportion to this optimizer's learning rates."""
    stepped = {id(each) for group in optimizer.param_groups for each in group["params"]}
    return type(optimizer) in (SGD, Adam, AdamW, RMSprop) and stepped == {id(each) for each in trained}


def _finder(
    model: nn.Module, trained: Sequence[nn.Parameter], statistics: Sequence[str]
) -> Callable[[], list[torch.Tensor]]:
    def find() -> list[torch.Tensor]:
        now = [each for each in model.parameters() if each.requires_grad]
        if len(now) != len(trained) or any(map(operator.is_not, now, trained)):
            raise SpecError("the model has other parameters than when it joined the swarm: leave it, and join again")
        # A model that moves to another device keeps its parameters, and gets new buffers.
        return [*trained, *(model.get_buffer(name) for name in statistics)]

    return find


def _running_variances(statistics: Mapping[str, torch.Tensor], starts: Iterable[int]) -> list[tuple[slice, slice]]:
    spans = {
        name: slice(start, start + each.numel()) for (name, each), start in zip(statistics.items(), starts, strict=True)
    }
    means = {name: name.replace("running_var", "running_mean") for name in spans if name.endswith("running_var")}
    return [(spans[mean], spans[name]) for name, mean in means.items() if mean in spans]


def _momentum_coefficient(optimizer: Optimizer) -> float:
    """The coefficient of momentum that may be averaged; 0 for optimizers that have none."""
    if not isinstance(optimizer, SGD):
        return 0.0
    return min(0.999, max(float(group["momentum"]) for group in optimizer.param_groups))


def _momentum(optimizer: Optimizer, trained: Iterable[nn.Parameter]) -> Callable[[], list[torch.Tensor]]:
    """Finds SGD's momentum. Before its first step it is 0, which SGD takes like none."""
    trained = list(trained)
    held = {id(each) for group in optimizer.param_groups for each in group["params"]}
    # SGD's state_dict fails where it has a state for parameters that another optimizer steps, or none.
    others = {id(each): {"momentum_buffer": torch.zeros_like(each)} for each in trained if id(each) not in held}

    def find() -> list[torch.Tensor]:
        found = []
        for each in trained:
            state = others[id(each)] if id(each) in others else optimizer.state[each]
            if state.get("momentum_buffer") is None:
                state["momentum_buffer"] = torch.zeros_like(each)
            found.append(state["momentum_buffer"])
        return found

    return find


def _second_moments(optimizer: Optimizer, trained: Sequence[nn.Parameter]) -> Tensors | None:
    """Adam's; None for other optimizers, and with amsgrad, which never forgets the largest."""
    if not isinstance(optimizer, Adam | AdamW) or any(group["amsgrad"] for group in optimizer.param_groups):
        return None
    betas = {id(each): group["betas"] for group in optimizer.param_groups for each in group["params"]}
    spare: dict[int, torch.Tensor] = {}  # for parameters that have had no gradient yet

    def find() -> list[torch.Tensor]:
        found = []
        for number, each in enumerate(trained):
            if "exp_avg_sq" in optimizer.state[each]:
                spare.pop(number, None)
            elif number not in spare:
                spare[number] = torch.zeros_like(each, requires_grad=False)
            found.append(spare[number] if number in spare else optimizer.state[each]["exp_avg_sq"])
        return found

    def at_least(rows: Rows) -> torch.Tensor | None:
        if rows.tensor in spare:
            return None
        parameter = trained[rows.tensor]
        state = optimizer.state[parameter]
        steps = state["step"]
        if getattr(steps, "is_cpu", True):  # a card is not waited for
            steps = max(1.0, float(steps))
        return rows.of(state["exp_avg"]).float().square().mul_(least(betas[id(parameter)], steps))

    return Tensors(find, least=at_least)


def _evaluated(model: nn.Module, loss: Callable[[], float]) -> Callable[[], float]:
    def found() -> float:
        was_training = model.training
        model.eval()
        try:
            with torch.no_grad():
                return float(loss())
        finally:
            model.train(was_training)

    return found


def _digest(frozen: Sequence[nn.Parameter]) -> str:
    """Of some numbers of each, rounded to bfloat16: members may keep the same pretrained model in another type."""
    found = hashlib.sha256()
    with torch.no_grad():
        for each in frozen:
            numbers = each.detach().reshape(-1)
            some = numbers[:: max(1, numbers.numel() // SAMPLED)][:SAMPLED].cpu()
            kept = some.to(torch.bfloat16).view(torch.int16) if some.is_floating_point() else some
            found.update(f"{_shape(each)} ".encode() + kept.numpy().tobytes())
    return found.hexdigest()[:16]


def _shortened(names: Sequence[str]) -> Sequence[str]:
    """The names; of a model with thousands, like layers counted together, and a digest that knows their order."""
    if sum(map(len, names)) <= NAMES_BYTES_MAX:
        return names
    alike: dict[str, int] = {}
    for name in names:
        path, _, shape = name.rpartition(" ")
        key = f"{re.sub(r'[0-9]+', '#', path)} {shape}"
        alike[key] = alike.get(key, 0) + 1
    order = hashlib.sha256("\n".join(names).encode()).hexdigest()[:16]
    return [*(f"{count} of {name}" for name, count in alike.items()), f"tensors in the order {order}"]


def _shape(tensor: torch.Tensor) -> str:
    return "x".join(map(str, tensor.shape)) or "1"


def _type_of(tensor: torch.Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")
