"""`join`: a PyTorch model and its optimizer become a member of a swarm."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from torch import distributed, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from gossip.errors import SpecError
from gossip.live.node_folder import router_options
from gossip.loop.node import LoopOptions
from gossip.loop.saved_member import SavedMember
from gossip.rule import Rule
from gossip.torch.optimizers import Optimizers, unwrap_optimizers
from gossip.torch.ranks import Ranks
from gossip.torch.rendezvous import find_process_group
from gossip.torch.settings import Same
from gossip.torch.swarm import CountedByCaller, Swarm
from gossip.torch.trained_values import TrainedValues


@dataclass(frozen=True, slots=True)
class DistributedModel:
    """A model that all processes of a group train together, for trainers that do not show what they wrap it in."""

    module: nn.Module
    process_group: Any


def join(
    model: nn.Module | DistributedModel,
    optimizer: Optimizers | CountedByCaller,
    ticket: str | SavedMember | None = "",
    *,
    steps: int | None = 0,
    name: str = "torch",
    listen: str = "tcp://0.0.0.0:0",
    advertise: str = "",
    meet: str | Sequence[str] = (),
    open_port: bool = False,
    upload: str = "",
    folder: str | Path | None = None,
    loss: Callable[[], Any] | None = None,
    fresh: bool = False,
    scaling: str = "none",
    renormalise: bool = True,
    shared_buffers: Sequence[str] = (),
    rule: Rule | None = None,
    private_steps: int | None = None,
    same: Same = None,
) -> Swarm:
    """Join the swarm of a ticket, and give the model its parameters; or begin one, whose `ticket` others join with.

    Where the run's folder holds an unfinished run of this model, its member comes back into its swarm, unless fresh.

    ticket: or what `load` returned, to come back as the same member. steps: the optimizer steps of all members together
    after which the run is over; a joiner takes the swarm's. listen, advertise, meet, open_port, upload: as for
    `gossip node`. folder: of this node's run, runs/NAME unless given; `gossip status FOLDER` and the owner's commands
    work on it. loss: returns the model's loss on a few samples that it does not train on; a newcomer judges with it
    what members send. Raises GossipError.

    scaling: with "members" the optimizer's learning rate is that of one member alone, and each step multiplies it by
    `swarm.rate_scale`. It holds for the whole swarm: a joiner takes the swarm's.

    renormalise: as far as the members' data are non-IID, BatchNorm layers train with the swarm's running statistics,
    until the `with` block ends.

    optimizer: or a list of several, of which the last one's steps count. shared_buffers: names of buffers that members
    average like parameters, the same for all members; running statistics always are.

    rule: the update rule and its codec (docs/algorithm.md). All members need the same names of both.

    private_steps: with Opacus, the most steps that this member makes in the run, restarts included.

    same: a dict of whatever else gives the weights their meaning, such as `{"classes": dataset.classes}`. A member
    whose values differ from the swarm's is refused. Other members can read them.

    A model in DistributedDataParallel joins with all its ranks together: each of them calls `join`.
    """
    if not isinstance(rule, Rule | None):
        raise SpecError(f"rule={rule!r}: expected a gossip.rule.Rule, such as Rule() or Rule(codec=my_codec)")
    saved_member = ticket if isinstance(ticket, SavedMember) else None
    options = LoopOptions(
        ticket="" if saved_member is not None or ticket is None else str(ticket),
        listen=listen,
        advertise=advertise,
        upload=upload,
        run_dir=Path(folder) if folder else None,
        past=saved_member,
        fresh=fresh,
        rule=rule or Rule(),
        **router_options(meet, open_port),
    )
    counts_steps = not isinstance(optimizer, CountedByCaller)
    wrapped = optimizer.optimizers if isinstance(optimizer, CountedByCaller) else optimizer
    optimizers = unwrap_optimizers(wrapped)
    module, unwrapped_optimizer = unwrapped(model), optimizers if len(optimizers) > 1 else optimizers[0]
    values = TrainedValues(module, wrapped)

    def create_swarm(is_rank: bool = False) -> Swarm:
        arguments = module, unwrapped_optimizer, options, steps or 0, name, loss, counts_steps, scaling, renormalise
        return Swarm(
            *arguments,
            shared_buffers=shared_buffers,
            is_rank=is_rank,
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
            lambda: create_swarm(True),
            renormalise,
            counts_steps,
            shared_buffers,
            options.rule,
            values,
        )
        return ranks
    return create_swarm()


def unwrapped(model: nn.Module | DistributedModel) -> nn.Module:
    """The user's own module: its parameters' names do not depend on what compiles it or spreads it over cards."""
    while True:
        if type(model).__name__ == "FullyShardedDataParallel":
            raise SpecError(
                "FullyShardedDataParallel spreads a model over processes, and a member of a swarm holds all of it; use "
                "DistributedDataParallel, or give join the model itself"
            )
        if isinstance(model, DataParallel | DistributedDataParallel | DistributedModel):
            model = model.module
        elif isinstance(compiled := getattr(model, "_orig_mod", None), nn.Module):  # torch.compile
            model = compiled
        elif type(model).__module__.startswith("opacus.grad_sample"):
            model = cast(nn.Module, model._module)
        else:
            return model
