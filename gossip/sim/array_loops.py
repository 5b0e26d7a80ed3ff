"""Simulates a swarm of a user's own NumPy or JAX loops in one process, in virtual time."""

import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from gossip.arrays.model import user_model
from gossip.arrays.training import Training
from gossip.builtin.runs.finished_run import Run
from gossip.errors import SpecError
from gossip.rule import Rule
from gossip.sim.conditions import Conditions
from gossip.sim.loop_simulation import score_of, simulate_loops
from gossip.sim.user_loops import UserLoop
from gossip.swarm.mixing.config import PolicyConfig
from gossip.ui.listener import OnProgress


def simulate(
    make_member: Callable[[int], tuple[Any, ...]],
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
    rule: Rule | None = None,
    samples: Sequence[int] = (),
    folder: str | Path | None = None,
    on_progress: OnProgress | None = None,
    **figures: Any,
) -> Run:
    """Train copies of your loop as a swarm on this machine, with simulated links and clocks.

    The result, the errors and all other arguments are as for `gossip.torch.simulate`. `seed` seeds only the network.

    Args:
        make_member: Takes a member's number, from 0, and returns a new `(params, step, evaluate)`.
            `step(params, progress)` trains on one batch, and returns the new parameters. `evaluate(params)` returns the
            loss on held-out samples, or a dict with `"loss"`, `"accuracy"` (0 to 1) or both. Its last call gets the
            member's final parameters. With an optimizer's state, return `(params, state, step, evaluate)`;
            `step(params, state, progress)` then returns both.
    """
    return simulate_loops(
        make_member, lambda policy, number: _make_loop(make_member(number), policy, steps),
        "arrays-simulated", members=members, steps=steps, step_s=step_s, link=link, preset=preset, scaling=scaling,
        samples=samples, figures=figures, time_s=time_s, rule=rule, folder=folder, on_progress=on_progress,
        seed=seed, together=together,
    )  # fmt: skip


def _make_loop(member: Any, policy: PolicyConfig, steps: int) -> UserLoop:
    if not (isinstance(member, tuple | list) and len(member) in (3, 4) and all(map(callable, member[-2:]))):
        raise SpecError(
            f"make_member returned {member!r:.60}: expected (params, step, evaluate) or (params, state, step, evaluate)"
        )
    params, *states, train, evaluate = member
    training = Training(params, *states)
    leaves = training.leaves
    if warning := training.optimizer.check():
        warnings.warn(warning, stacklevel=1)
    hooks: list[Any] = []

    def hook(*callbacks: Callable[[], Any]) -> ExitStack:
        hooks[:] = callbacks
        return ExitStack()

    def step(progress: float) -> None:
        controls, on_step, pairs = hooks
        training.optimizer.store()  # updates may also arrive between steps
        params = leaves.updated_tree()
        training.watch_step(pairs())
        if states:
            training.take(*train(params, leaves.updated_state(), progress))
        else:
            training.take(train(params, progress), None)
        training.report_step(pairs())
        on_step()
        training.end_step(controls()[0], round(progress * steps))

    return UserLoop(
        user_model(leaves, training.optimizer, policy.rule),
        hook,
        step,
        lambda: score_of(evaluate(leaves.tree())),
    )
