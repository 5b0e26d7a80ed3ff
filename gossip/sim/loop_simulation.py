"""The part of `simulate` that all libraries share: checks its arguments, and runs the members' loops."""

import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from gossip.builtin.runs.finished_run import Run
from gossip.errors import SpecError
from gossip.loop.arguments import check_scaling, checked_samples, describe_run
from gossip.sim.api_calls import run_simulation
from gossip.sim.conditions import Conditions
from gossip.sim.user_loops import Score, UserLoop, UserLoops
from gossip.swarm.description import RunDescription
from gossip.swarm.mixing.config import PolicyConfig
from gossip.util.units import parse_data_rate


def simulate_loops(
    make_member: Callable[[int], Any],
    make_loop: Callable[[PolicyConfig, int], UserLoop],
    name: str,
    *,
    members: int,
    steps: int,
    step_s: float,
    link: str,
    preset: str | Conditions | None,
    scaling: str,
    samples: Sequence[int],
    figures: dict[str, Any],
    **options: Any,
) -> Run:
    """See `gossip.torch.simulate`. `make_loop` wraps the user's `make_member`; `options` go to `run_simulation`."""
    if not callable(make_member):
        raise SpecError(f"make_member={make_member!r:.60}: expected a function that takes a member's number")
    if isinstance(steps, bool) or not isinstance(steps, int) or steps < 1:
        raise SpecError(f"steps={steps!r}: expected the optimizer steps that one machine would make, such as 10_000")
    if step_s is None:
        raise SpecError("step_s=None: expected the seconds that a step takes, such as 0.2")
    check_scaling(scaling)
    sizes = [checked_samples(size) for size in samples] if isinstance(samples, Iterable) else []
    if not isinstance(samples, Iterable) or len(sizes) not in (0, members):
        raise SpecError(f"samples={samples!r:.60}: expected a list with a number for each of the {members} members")
    if link:
        speed = _bytes_per_s(link)
        figures = {"upload_bytes_per_s": speed, "download_bytes_per_s": speed} | figures

    def workload(policy: PolicyConfig) -> tuple[RunDescription, UserLoops]:
        def make_sized_loop(number: int) -> UserLoop:
            return make_loop(policy, number)._replace(samples=sizes[number % members] if sizes else 0)

        loops = UserLoops(make_sized_loop, policy, evaluates_during_run=True)
        return describe_run(loops.model, steps, name, scaling), loops

    conditions = Conditions() if preset is None else preset
    run = run_simulation(workload, ("members", members), conditions, figures, step_s=step_s, **options)
    idle_count = members - sum(node["steps"] > 0 for node in run.nodes[:members])
    if idle_count:
        warnings.warn(
            f"{idle_count} of {members} members made no step: the run was over before they had joined. Check that "
            "delay_s is in seconds, give the run more steps, or pass together=True",
            stacklevel=3,
        )
    return run


def _bytes_per_s(link: Any) -> float:
    try:
        return parse_data_rate(str(link))
    except SpecError as error:
        raise SpecError(f'link={link!r}: expected a number and a unit, such as "10 mbit/s"') from error


def score_of(result: Any) -> Score:
    """Return what a user's `evaluate` has returned as a `Score`. Raises SpecError if it is none."""
    metrics = result if isinstance(result, Mapping) else {"loss": result}
    try:
        score = Score(*(float(metrics[name]) if name in metrics else None for name in Score._fields))
    except TypeError, ValueError, RuntimeError:
        score = Score()
    if score == Score() or not 0 <= (score.accuracy or 0) <= 1:
        raise SpecError(
            f'evaluate returned {result!r:.80}: expected a loss, or a dict with "loss", "accuracy" from 0 to 1, or both'
        )
    return score
