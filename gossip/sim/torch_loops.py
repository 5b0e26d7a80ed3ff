"""Simulates a swarm of a user's own PyTorch loops in one process, in virtual time."""

import inspect
import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from gossip.builtin.runs.finished_run import Run
from gossip.errors import SpecError
from gossip.rule import Rule
from gossip.sim.conditions import Conditions
from gossip.sim.loop_simulation import score_of, simulate_loops
from gossip.sim.user_loops import Score, UserLoop
from gossip.swarm.mixing.config import PolicyConfig
from gossip.torch import side_effects
from gossip.torch.joining import unwrapped
from gossip.torch.optim.optimizers import Optimizers, unwrap_optimizers
from gossip.torch.swarm import hook_steps
from gossip.torch.values.parameters import user_model
from gossip.torch.values.trained_values import TrainedValues
from gossip.ui.listener import OnProgress

Member = tuple[nn.Module, Optimizers, Callable[[float], object], Callable[[], Any]]


def simulate(
    make_member: Callable[[int], Member],
    *,
    members: int = 4,
    steps: int,
    step_s: float,
    link: str = "",
    preset: str | Conditions | None = None,
    seed: int = 1,
    time_s: float = math.inf,
    together: bool = False,
    scaling: str = "members",
    renormalise: bool = True,
    shared_buffers: Sequence[str] = (),
    rule: Rule | None = None,
    samples: Sequence[int] = (),
    folder: str | Path | None = None,
    on_progress: OnProgress | None = None,
    **figures: Any,
) -> Run:
    """Train copies of your loop as a swarm on this machine, with simulated links and clocks.

    Training, averaging and the model downloads of joining members run the same code as in a real swarm, and every byte
    is counted. Only the network and the durations are modelled. The same seed gives the same run, if your loop takes
    its random numbers from PyTorch or seeds its own.

    Args:
        make_member: Takes a member's number, from 0, and returns a new `(model, optimizer, step, evaluate)`.
            `step(progress)` trains on one batch, `optimizer.step()` included; `progress` is the completed fraction of
            the run, from 0 to 1. `evaluate()` returns the loss on held-out samples, or a dict with `"loss"`,
            `"accuracy"` (0 to 1) or both. It runs in evaluation mode and without gradients, and takes no virtual time.
        members: The number of members; 1 is one machine alone.
        steps: As for `join`.
        step_s: The seconds that one call of `step` takes on the machines that you have in mind.
        link: Each member's speed in both directions, such as `"10 mbit/s"`. Defaults to the preset's speed.
        preset: `"lan"`, `"wan"`, `"home"` or `"hostile"`. Without one, machines are equal and links have no limit.
        seed: Seeds the simulated network and PyTorch's generators, which are restored afterwards.
        time_s: Ends the run after this many virtual seconds.
        together: If True, all members start at the same time. Otherwise they join within a second, and download the
            first member's model.
        scaling: As for `join`.
        renormalise: As for `join`.
        shared_buffers: As for `join`.
        rule: As for `join`.
        samples: The size of each member's own training set, as for `join`.
        folder: The folder for the run's logs. Defaults to a new folder under runs/.
        on_progress: Called about once a second with a `gossip.Progress`, which has the worst member's `loss` and
            `accuracy`; pass `print` to see it.
        **figures: Overrides of the simulated `gossip.Conditions`, such as the one-way latency `delay_s=0.04`, or
            `upload_bytes_per_s`.

    Returns:
        A `gossip.Run` with the final `loss` and `accuracy`. Its methods `curves()` and `moments()` give the metrics
        over time, with the elapsed seconds and the bytes sent. In their results, `samples` counts optimizer steps. Your
        models hold their final values.

    Raises:
        SpecError: If an argument, or what `make_member` returns, is not as described, or the models do not fit into
            memory.
        GossipError: If no member finishes, as when the learning rate is so high that all models diverge.
    """
    parameters_by_member: dict[int, set[nn.Parameter]] = {}  # the trainable parameters, by member number

    def make_loop(policy: PolicyConfig, number: int) -> UserLoop:
        # Use one seed, so that all members start with the same weights. Fork the generator, so that restarting a member
        # does not reset it and repeat earlier batches.
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            model, optimizer, step, evaluate = _validate_member(make_member(number))
        module = unwrapped(model)
        optimizers = unwrap_optimizers(optimizer)
        values = TrainedValues(module, optimizer)
        values.check_optimizer_trains_model()
        parameters_by_member[number] = {parameter for parameter in module.parameters() if parameter.requires_grad}
        if overlapping := [
            other
            for other in parameters_by_member
            if other != number and parameters_by_member[other] & parameters_by_member[number]
        ]:
            raise SpecError(
                f"make_member gave members {overlapping[0]} and {number} the same parameters; expected a new model and "
                "optimizer from each call"
            )
        hook = partial(hook_steps, module, optimizers, renormalise=renormalise, announces=lambda: False)
        exchanged_model = user_model(module, optimizers, None, shared_buffers, policy.rule, values)
        return UserLoop(exchanged_model, hook, step, partial(_score, module, evaluate))

    with torch.random.fork_rng():
        torch.manual_seed(seed + 1)
        return simulate_loops(
            make_member, make_loop, "torch-simulated", members=members, steps=steps, step_s=step_s, link=link,
            preset=preset, scaling=scaling, samples=samples, figures=figures, time_s=time_s, rule=rule, folder=folder,
            on_progress=on_progress, seed=seed, together=together,
        )  # fmt: skip


def _validate_member(member: Any) -> Member:
    """Return `member` as (model, optimizer, step, evaluate). Raises SpecError if it has another form."""
    has_four_items = isinstance(member, tuple | list) and len(member) == 4
    if not (has_four_items and isinstance(member[0], nn.Module) and all(map(callable, member[2:]))):
        type_names = ", ".join(
            type(item).__name__ for item in (member if isinstance(member, tuple | list) else [member])
        )
        raise SpecError(f"make_member returned {type_names}: expected (model, optimizer, step, evaluate)")
    try:
        inspect.signature(member[2]).bind(0.0)
    except TypeError as error:
        raise SpecError("make_member's step must take one argument, the run's progress: def step(progress)") from error
    return member[0], member[1], member[2], member[3]


def _score(model: nn.Module, evaluate: Callable[[], Any]) -> Score:
    result = side_effects.without_side_effects(model, evaluate, "evaluate", "that evaluates the model")
    return score_of(result)
