"""Checks the arguments that all `simulate` functions of the Python API share, and runs the simulation."""

from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from operator import index
from pathlib import Path
from typing import Any

from gossip.builtin.runs.finished_run import Run
from gossip.builtin.spec import Experiment
from gossip.errors import SpecError
from gossip.rule import Rule
from gossip.sim.conditions import PRESETS, Conditions
from gossip.sim.simulation import Plan, Simulation
from gossip.sim.tuning import DEFAULT_TUNING, Tuning
from gossip.sim.user_loops import UserLoops
from gossip.swarm.description import RunDescription
from gossip.swarm.mixing.config import PolicyConfig
from gossip.ui.listener import LoopsListener, OnProgress, SimulationListener


def run_simulation(
    build_workload: Callable[[PolicyConfig], tuple[Experiment | RunDescription, UserLoops | None]],
    node_count_argument: tuple[str, int],
    preset: str | Conditions,
    network_overrides: Mapping[str, Any],
    *,
    step_s: float | None,
    time_s: float,
    rule: Rule | None,
    folder: str | Path | None,
    on_progress: OnProgress | None,
    **plan_fields: Any,
) -> Run:
    """Validate the arguments of `simulate` or `gossip.torch.simulate`, and run the simulation.

    Args:
        build_workload: Returns an experiment, or a program's description and its loops. Called after validation.
        node_count_argument: The name of the caller's argument for the number of nodes (for errors), and its value.
        network_overrides: Fields of `Conditions` that override the preset.
        **plan_fields: Fields of `Plan`. All other arguments are those of `simulate`.
    """
    argument_name, node_count = node_count_argument
    plan = Plan(
        nodes=checked_count(node_count, argument_name),
        conditions=_conditions(preset, network_overrides),
        step_s=None if step_s is None else _checked_seconds("step_s", step_s),
        time_s=_checked_seconds("time_s", time_s),
        tuning=_tuning(rule),
        **plan_fields,
    )
    spec, loops = build_workload(plan.tuning.policy)
    run_dir = Path(folder) if folder is not None else None
    listener = (SimulationListener if loops is None else LoopsListener)(spec.name, on_progress)
    simulation = Simulation(spec, plan, run_dir=run_dir, console=listener, loops=loops)
    result = simulation.run()
    listener.show()
    return Run(simulation.run_folder.path, result)


def checked_count(nodes: Any, name: str = "nodes") -> int:
    if isinstance(nodes, bool) or not hasattr(nodes, "__index__") or index(nodes) < 1:
        raise SpecError(f"{name}={nodes!r}: expected a whole number from 1 up")
    return index(nodes)


def _checked_seconds(name: str, value: Any) -> float:
    if not isinstance(value, int | float) or not value > 0:
        raise SpecError(f"{name}={value!r}: expected a number of seconds above 0, such as 0.02")
    return value


def _tuning(rule: Rule | None) -> Tuning:
    if rule is None:
        return DEFAULT_TUNING
    if not isinstance(rule, Rule):
        raise SpecError(f"rule={rule!r}: expected a gossip.rule.Rule, such as Rule() or Rule(codec=my_codec)")
    return replace(DEFAULT_TUNING, policy=replace(DEFAULT_TUNING.policy, rule=rule))


def _conditions(preset: str | Conditions, overrides: Mapping[str, Any]) -> Conditions:
    if isinstance(preset, str) and preset not in PRESETS:
        raise SpecError(f"preset={preset!r}: expected one of {', '.join(PRESETS)}")
    field_names = [setting.name for setting in fields(Conditions)]
    if unknown := [name for name in overrides if name not in field_names]:
        raise SpecError(f"{unknown[0]}: unknown network setting; expected one of {', '.join(field_names)}")
    return replace(PRESETS[preset] if isinstance(preset, str) else preset, **overrides)
