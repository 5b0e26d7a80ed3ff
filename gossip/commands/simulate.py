"""`gossip simulate`: runs an experiment on simulated machines, or random trials that test gossip itself."""

import signal
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands import data, experiments, options
from gossip.commands.options import PATH, bytes_per_s, flag, fraction, is_given, option, seconds
from gossip.commands.output import print_json, progress, wants_json
from gossip.errors import SpecError

if TYPE_CHECKING:
    from gossip.sim.bad_members import BadMembers
    from gossip.sim.conditions import Conditions, Partition


def _parse_rate(text: str) -> float:
    """Parse "10mbit/s" or "10mbit" as bytes per second. Raises SpecError if it is invalid."""
    text = text.strip()
    return bytes_per_s(text if text.endswith(("/s", "ps")) or not text[-1:].isalpha() else text + "/s")


def _parse_rates(text: str) -> tuple[float, float]:
    """Parse "10mbit" or "10mbit,50mbit" as (upload, download) in bytes per second. Raises SpecError."""
    up, _, down = text.partition(",")
    try:
        return _parse_rate(up), _parse_rate(down or up)
    except SpecError as error:
        raise SpecError(
            f'{text!r}: expected a rate, such as "10mbit", or upload and download rates, "10mbit,50mbit"'
        ) from error


def _parse_factor(text: str) -> float:
    from gossip.util.units import parse_factor

    return parse_factor(text)


def _parse_churn(text: str) -> float:
    try:
        return fraction(text.strip().removesuffix("/min"))
    except SpecError as error:
        raise SpecError(f"{text!r}: expected a share of the nodes per minute, at most 100%, such as 10%/min") from error


def _parse_bad_members(text: str) -> BadMembers:
    from gossip.sim.bad_members import bad_members

    return bad_members(text)


def _parse_partition(text: str) -> Partition:
    from gossip.sim.conditions import Partition

    duration, _, start = text.partition("@")
    if not start:
        raise SpecError(f"{text!r}: expected a duration and a start time, such as 30s@60s")
    return Partition(seconds(duration), seconds(start))


@click.command()
@click.argument("spec", required=False, metavar="[SPEC|DATA]", type=PATH)
@option("--nodes", "Number of nodes.", default=10, type=click.IntRange(1, 100_000))
@option("--seed", "Random seed. The same seed gives the same run, bit for bit.", default=1, type=click.IntRange(min=0))
@option(
    "--preset",
    "Speeds, network and failures of the machines, as listed above.",
    default="lan",
    type=click.Choice(["lan", "wan", "home", "hostile"]),
)
@option(
    "--bandwidth RATE", 'Bandwidth of each node: "10mbit", or upload and download, "10mbit,50mbit".', read=_parse_rates
)
@option("--delay TIME", 'One-way delay between two nodes, such as "80ms".', name="delay_s", read=seconds)
@option("--loss SHARE", 'Share of exchange messages that are lost, such as "5%".', read=fraction)
@option(
    "--churn SHARE/min",
    'Share of nodes killed each minute, and then restarted or replaced, such as "10%/min".',
    name="churn_per_min",
    read=_parse_churn,
)
@option(
    "--speed-spread FACTOR", 'Speed of the fastest node relative to the slowest, such as "10x".', read=_parse_factor
)
@option(
    "--partition LENGTH@TIME",
    'Split the swarm in two for a while: "30s@60s" means for 30 s, after 60 s.',
    read=_parse_partition,
)
@option("--regions COUNT", "Number of distant regions to spread the nodes over.  [default: 1]", type=click.IntRange(1))
@option(
    "--region-delay TIME",
    "Additional one-way delay between two regions.  [default: 40ms]",
    name="region_delay_s",
    read=seconds,
)
@option(
    "--region-bandwidth RATE",
    "Bandwidth from each region to all others, shared by its nodes.  [default: no limit]",
    name="region_bytes_per_s",
    read=_parse_rate,
)
@option(
    "--step TIME",
    'Duration of a training step, such as "20ms".  [default: estimated from the model]',
    name="step_s",
    read=seconds,
)
@option("--time TIME", "End the run after this much virtual time.", name="time_s", read=seconds)
@option(
    "--workload",
    "real trains SPEC. quadratic trains a toy problem of the same size, at almost no cost. none only exchanges "
    "messages.",
    default="real",
    type=click.Choice(["real", "quadratic", "none"]),
)
@flag("--together", "Start all nodes at once, already knowing each other, instead of letting them join.")
@option(
    "--bad COUNT:ATTACK",
    'Make some nodes spoil the others\' models: "3:flip". ATTACK is random, flip, labels, pull, flood, fail, alie, '
    "ipm, dissensus, projections, backdoor or donor. Accuracies are those of the other nodes.",
    read=_parse_bad_members,
)
@data.backbone
@options.data_dir
@options.run_dir
@option(
    "--trials COUNT",
    "Without SPEC: number of random trials, with seeds from --seed on.  [default: 1]",
    type=click.IntRange(1),
)
@flag("--night", "Without SPEC: each trial is a night of spot machines, in which users' loops are killed and resume.")
@options.as_json
def simulate(
    spec: Path | None,
    preset: str,
    backbone: str,
    data_dir: str,
    run_dir: Path | None,
    trials: int | None,
    night: bool,
    **overrides: Any,
) -> None:
    """Simulate a swarm in virtual time.

    Trains SPEC on --nodes simulated machines. They run the code of real nodes, and really train. DATA is your own data,
    as for `gossip train`.

    --preset sets the speeds, network and failures of the machines. The other options override single values of it.

    \b
    lan      machines in one room
    wan      cloud machines on two continents
    home     volunteers behind routers
    hostile  very unreliable machines and connections

    Without SPEC, the command runs a randomised test of gossip itself. The seed determines the trial's nodes,
    connections and faults, and invariants are checked after every event. A failed trial prints what happened and how to
    replay it.

    Example: gossip simulate experiment.toml --nodes 100 --seed 7 --preset home --bandwidth 20mbit
    """
    if spec is None:
        context = click.get_current_context()
        if unexpected_options := sorted(filter(is_given, context.params.keys() - {"seed", "trials", "night"})):
            option_name = next(
                parameter.opts[0] for parameter in context.command.params if parameter.name == unexpected_options[0]
            )
            raise click.UsageError(
                f"{option_name} needs a SPEC: without one, each trial chooses these settings at random"
            )
        (_run_nights if night else _run_trials)(overrides["seed"], trials or 1)
        return
    if trials or night:
        raise click.UsageError(f"{'--trials' if trials else '--night'} generates random experiments: leave out SPEC")
    from gossip.sim.conditions import PRESETS
    from gossip.sim.simulation import Plan, Simulation
    from gossip.ui.simulation_console import SimulationConsole
    from gossip.ui.summary import print_summary

    # Each remaining option is named after a field of Plan, or changes the preset.
    changes = {name: value for name, value in overrides.items() if value is not None}
    plan_fields = {field.name: changes.pop(field.name) for field in fields(Plan) if field.name in changes}
    plan = Plan(conditions=_with_overrides(PRESETS[preset], **changes), **plan_fields)
    experiment = experiments.read_or_suggest(spec, backbone, plan.nodes)
    experiment = experiments.ensure_features(experiment.on_this_machine(data_dir=data_dir))
    console = SimulationConsole(f"{experiment.name}: {plan.nodes} simulated nodes")
    simulation = Simulation(experiment, plan, run_dir=run_dir, console=console)
    with console:
        result = simulation.run(simulation.interruptible)
    print_summary(result, console)
    print_json(result)


def _with_overrides(conditions: Conditions, **overrides: Any) -> Conditions:
    """Return the preset with the user's overrides. Changing the delay scales the jitter with it."""
    if "bandwidth" in overrides:
        overrides["upload_bytes_per_s"], overrides["download_bytes_per_s"] = overrides.pop("bandwidth")
    if "delay_s" in overrides and conditions.delay_s:
        overrides["jitter_s"] = conditions.jitter_s * overrides["delay_s"] / conditions.delay_s
    if "partition" in overrides:
        overrides["partitions"] = (overrides.pop("partition"),)
    return replace(conditions, **overrides)


def _run_seeds[Report](run: Callable[[int], Report], first_seed: int, count: int) -> list[Report]:
    """Run `count` randomised fault trials on all cores, with consecutive seeds, and return their reports.

    At the first failure, print its report and exit with status 1.
    """
    from multiprocessing import get_context

    from gossip.builtin.training.warmup import warm_up
    from gossip.platforms.limits import available_cores
    from gossip.sim.trial import TrialFailed

    warm_up()  # compile the Numba kernels once here, instead of in every process of the pool
    signal.signal(signal.SIGINT, signal.default_int_handler)  # raises KeyboardInterrupt, which ends the pool as well
    reports = []
    try:
        with get_context("spawn").Pool(available_cores()) as pool, progress("trials") as show_progress:
            show_progress(0, count)
            for report in pool.imap(run, range(first_seed, first_seed + count)):
                reports.append(report)
                show_progress(len(reports), count)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except TrialFailed as failure:
        click.echo(str(failure), err=True)
        print_json({"error": str(failure).splitlines()[0]})
        sys.exit(1)
    return reports


def _run_nights(first_seed: int, count: int) -> None:
    """Run nights of spot machines, and print the worst of their figures."""
    from gossip.sim.night import run_night
    from gossip.ui.formats import format_count

    reports = _run_seeds(run_night, first_seed, count)
    faults = sum((Counter(report.faults) for report in reports), Counter[str]())
    lost_s = max(report.lost_s for report in reports)
    unearned = max(report.unearned for report in reports)
    loss_ratio = max(report.loss_ratio for report in reports)
    if wants_json():
        worst = {"lost_s_max": lost_s, "unearned_max": unearned, "loss_ratio_max": loss_ratio}
        print_json({"trials": count, "faults": faults} | worst)
        return
    counts = ", ".join(format_count(number, fault) for fault, number in sorted(faults.items()))
    click.echo(f"{format_count(count, 'night')} passed: {counts}")
    click.echo(
        f"at worst, an outage lost {lost_s:.1f} s of training, progress was {unearned:.1%} ahead of the weights, "
        f"and the final loss was {loss_ratio:.2f} times the recipe's"
    )


def _run_trials(first_seed: int, count: int) -> None:
    """Run fault trials, and print their totals."""
    from gossip.sim.trial import run_trial
    from gossip.ui.formats import format_count

    reports = _run_seeds(run_trial, first_seed, count)
    exchanges = sum(report.exchanges for report in reports)
    half_finished = sum(report.half_finished for report in reports)  # exchanges that changed only one of the two models
    drift = max(report.drift for report in reports)  # how far such exchanges moved the mean model
    kinds = dict(sorted(Counter(report.kind.value for report in reports).items()))
    if wants_json():
        totals = {"trials": count, "exchanges": exchanges, "half_finished": half_finished, "drift_max": drift}
        print_json(totals | {"kinds": kinds})
    else:
        click.echo(
            f"{format_count(count, 'trial')} passed: {exchanges:,} exchanges, "
            f"of which {half_finished:,} reached one side only "
            f"(that moved the mean model by at most {drift:.1%}), "
            f"{sum(report.virtual_s for report in reports) / 3600:.1f} h of virtual time"
        )
        click.echo("kinds of members: " + ", ".join(f"{trials} {kind}" for kind, trials in kinds.items()))
