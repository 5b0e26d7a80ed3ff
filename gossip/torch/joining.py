"""Defines `join`, which makes a PyTorch model and its optimizer a member of a swarm."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from torch import distributed, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import SGD

from gossip.errors import SpecError
from gossip.loop.arguments import DEFAULT_LISTEN, DEFAULT_SCALING, loop_options
from gossip.loop.saving.saved_member import SavedMember
from gossip.rule import Rule
from gossip.torch.optim.optimizers import Optimizers, unwrap_optimizers
from gossip.torch.ranks.member import Ranks
from gossip.torch.rendezvous import find_process_group
from gossip.torch.settings import SameSettings
from gossip.torch.swarm import ManuallyCountedOptimizers, Swarm
from gossip.torch.values.trained_values import TrainedValues


@dataclass(frozen=True, slots=True)
class DistributedModel:
    """A model with the process group that trains it, for trainers that hide their DistributedDataParallel wrapper."""

    module: nn.Module
    process_group: Any


def join(
    model: nn.Module | DistributedModel,
    optimizer: Optimizers | ManuallyCountedOptimizers | None,
    ticket: str | SavedMember | None = "",
    *,
    steps: int | None = 0,
    name: str = "torch",
    listen: str = DEFAULT_LISTEN,
    advertise: str = "",
    meet: str | Sequence[str] = (),
    open_port: bool = False,
    upload: str = "",
    folder: str | Path | None = None,
    loss: Callable[[], Any] | None = None,
    fresh: bool = False,
    scaling: str = DEFAULT_SCALING,
    renormalise: bool = True,
    shared_buffers: Sequence[str] = (),
    rule: Rule | None = None,
    private_steps: int | None = None,
    same: SameSettings = None,
    samples: int | None = None,
    average: Any = None,
) -> Swarm:
    """Join a swarm and load its parameters into the model, or start a new swarm.

    If the run folder holds an unfinished run of this model, its member rejoins that swarm. With
    DistributedDataParallel, every rank calls `join`, and together they are one member.

    Args:
        model: The model to train.
        optimizer: Its optimizer, or a list of several. Only the last one's steps are counted. With None, the loop
            changes the weights itself, multiplies its rate by `swarm.rate_scale`, and calls `swarm.step()` after
            each update, before it clears the gradients.
        ticket: The ticket of the swarm to join, or the result of `load` to rejoin as the same member. Without one, a
            new swarm is started, which others join with `swarm.ticket`.
        steps: The optimizer steps that one machine would make. A joiner uses the swarm's value.
        name: The name of a new run.
        listen: The address to listen on, as for `gossip node`.
        advertise: The address that peers should dial, as for `gossip node`.
        meet: Publicly reachable hosts (meeting points) through which peers can reach this member behind a router, as
            for `gossip node`.
        open_port: Ask the router to forward a port, as for `gossip node`.
        upload: A limit on the upload rate, such as `"1 mbit/s"`.
        folder: This node's run folder; runs/NAME by default. `gossip status FOLDER` and the owner's commands use it.
        loss: Returns the model's loss on a few held-out samples. A joining member uses it to check the models that it
            downloads from peers.
        fresh: Do not resume an unfinished run.
        scaling: With `"members"`, the learning rate and `steps` are one machine's. The swarm raises the rate, and
            counts what each step is worth. With `"none"`, all members together make exactly `steps` steps at your
            rate. A joiner uses the swarm's setting.
        renormalise: If the members' data are non-IID, train BatchNorm layers with the swarm's running statistics (batch
            renormalisation) until the `with` block ends. The more the data differ, the stronger the correction.
        shared_buffers: Names of buffers to average like parameters, the same on all members. BatchNorm's running
            statistics are always averaged. Other buffers are copied from one member, at `join` and at the end.
        rule: The averaging algorithm and its compression codec (docs/reference/rule.md). Their names must be the same
            on all members.
        private_steps: With Opacus, the most steps that this member makes in the run, across restarts.
        same: Further settings on which members must agree, such as `{"classes": dataset.classes}`. A member with other
            values is refused. Peers can read them.
        samples: The size of this member's own training set. Members that state it weigh as their data, whatever their
            speeds. Leave it out if all members draw from one dataset.
        average: A moving average of the model that the loop updates: a copy of the model, or a dict or list of tensors.
            It is exchanged too, so it ends the same on all members. gossip finds the only average of PyTorch, timm,
            diffusers or torch-ema by itself.

    Returns:
        The `Swarm`. Either let the training loop count with its `range`, or put a `with` block around the loop.

    Raises:
        GossipError: If an argument is invalid, the model differs from the swarm's, or the swarm cannot be reached.

    Example:
        >>> import torch, gossip.torch
        >>> model = torch.nn.Linear(2, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> swarm = gossip.torch.join(model, optimizer, steps=50, listen="127.0.0.1:0")  # others pass swarm.ticket
        >>> for step in swarm.range(50):
        ...     (model(torch.ones(2)) - 3).square().backward()
        ...     optimizer.step()
        ...     optimizer.zero_grad()
        >>> round(model(torch.ones(2)).item(), 2), swarm.progress
        (3.0, 1.0)
    """
    options = loop_options(ticket, listen, advertise, meet, open_port, upload, folder, fresh, rule, samples)
    has_optimizer = optimizer is not None
    if optimizer is None:
        optimizer = ManuallyCountedOptimizers([SGD(unwrapped(model).parameters(), lr=0.0)])
    counts_steps = not isinstance(optimizer, ManuallyCountedOptimizers)
    wrapped = optimizer.optimizers if isinstance(optimizer, ManuallyCountedOptimizers) else optimizer
    optimizers = unwrap_optimizers(wrapped)
    module = unwrapped(model)
    unwrapped_optimizer = optimizers if len(optimizers) > 1 else optimizers[0]
    values = TrainedValues(module, wrapped, unwrapped(average))

    def create_swarm(is_rank: bool = False) -> Swarm:
        arguments = module, unwrapped_optimizer, options, steps or 0, name, loss, counts_steps, scaling, renormalise
        return Swarm(
            *arguments,
            shared_buffers=shared_buffers,
            is_rank=is_rank,
            has_optimizer=has_optimizer,
            private_steps=private_steps,
            values=values,
            same=same,
        )

    group = model.process_group if isinstance(model, DistributedModel) else find_process_group(model)
    if group is not None and distributed.get_world_size(group) > 1:
        ranks: Any = Ranks(
            group,
            module,
            unwrapped_optimizer,
            lambda: create_swarm(True),  # True is `is_rank`: `Ranks` installs the step hooks instead of the `Swarm`
            renormalise,
            counts_steps,
            shared_buffers,
            options.rule,
            values,
        )
        return ranks
    return create_swarm()


def unwrapped(model: nn.Module | DistributedModel) -> nn.Module:
    """Return the module inside compile, data-parallel and Opacus wrappers, which change parameter names."""
    while True:
        if type(model).__name__ == "FullyShardedDataParallel":
            raise SpecError(
                "FullyShardedDataParallel splits a model across processes, but a swarm's member needs the whole model; "
                "use DistributedDataParallel, or pass the unwrapped model to join()"
            )
        if isinstance(model, DataParallel | DistributedDataParallel | DistributedModel):
            model = model.module
        elif isinstance(compiled := getattr(model, "_orig_mod", None), nn.Module):  # torch.compile
            model = compiled
        elif type(model).__module__.startswith("opacus.grad_sample"):
            model = cast(nn.Module, model._module)
        else:
            return model
