"""`gossip simulate`: runs an experiment on simulated machines, or random trials that test gossip itself."""

from __future__ import annotations

import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from gossip.commands import data, experiments
from gossip.commands.options import read_with
from gossip.errors import SpecError

if TYPE_CHECKING:
    from gossip.sim.bad_members import BadMembers
    from gossip.sim.conditions import Conditions, Partition


def _rates(text: str) -> tuple[float, float]:
    """(upload, download) in bytes per second, from "10mbit" for both or "10mbit,50mbit". Raises SpecError."""
    from gossip.spec.units import bytes_per_s_of

    up, _, down = text.partition(",")
    try:
        return bytes_per_s_of(_per_second(up)), bytes_per_s_of(_per_second(down or up))
    except SpecError as error:
        raise SpecError(f'{text!r}: expected a rate, such as "10mbit", or up and down, "10mbit,50mbit"') from error


def _rate(text: str) -> float:
    """Bytes per second, from "10mbit". Raises SpecError."""
    from gossip.spec.units import bytes_per_s_of

    return bytes_per_s_of(_per_second(text))


def _per_second(text: str) -> str:
    """The rate with "/s" added where it has a unit without a time."""
    text = text.strip()
    return text if text.endswith(("/s", "ps")) or not text[-1:].isalpha() else text + "/s"


def _seconds(text: str) -> float:
    from gossip.spec.units import seconds_of

    return seconds_of(text)


def _share(text: str) -> float:
    from gossip.spec.units import share_of

    return share_of(text)


def _factor(text: str) -> float:
    from gossip.spec.units import factor_of

    return factor_of(text)


def _churn(text: str) -> float:
    try:
        return _share(text.strip().removesuffix("/min"))
    except SpecError as error:
        raise SpecError(f"{text!r}: expected a share of the nodes per minute, at most 100%, such as 10%/min") from error


def _bad(text: str) -> BadMembers:
    from gossip.sim.bad_members import bad_members

    return bad_members(text)


def _partition(text: str) -> Partition:
    from gossip.sim.conditions import Partition

    length, _, at = text.partition("@")
    if not at:
        raise SpecError(f"{text!r}: expected how long and when, such as 30s@60s")
    return Partition(_seconds(length), _seconds(at))


@click.command()
@click.argument("spec", required=False, metavar="[SPEC|DATA]", type=click.Path(path_type=Path))
@click.option("--nodes", default=10, show_default=True, type=click.IntRange(1, 100_000), help="Number of nodes.")
@click.option(
    "--seed",
    default=1,
    show_default=True,
    type=click.IntRange(min=0),
    help="Random seed. The same seed gives the same run, bit for bit.",
)
@click.option(
    "--preset",
    default="lan",
    show_default=True,
    type=click.Choice(["lan", "wan", "home", "hostile"]),
    help="Speeds, network and failures of the machines, as listed above.",
)
@click.option(
    "--bandwidth",
    callback=read_with(_rates),
    metavar="RATE",
    help='Bandwidth of each node: "10mbit", or upload and download, "10mbit,50mbit".',
)
@click.option(
    "--delay", callback=read_with(_seconds), metavar="TIME", help='One-way delay between two nodes, such as "80ms".'
)
@click.option(
    "--loss",
    callback=read_with(_share),
    metavar="SHARE",
    help='Share of exchange messages that are lost, such as "5%".',
)
@click.option(
    "--churn",
    callback=read_with(_churn),
    metavar="SHARE/min",
    help='Share of nodes killed each minute, and then restarted or replaced, such as "10%/min".',
)
@click.option(
    "--speed-spread",
    callback=read_with(_factor),
    metavar="FACTOR",
    help='Speed of the fastest node relative to the slowest, such as "10x".',
)
@click.option(
    "--partition",
    callback=read_with(_partition),
    metavar="LENGTH@TIME",
    help='Split the swarm in two for a while: "30s@60s" means for 30 s, after 60 s.',
)
@click.option(
    "--regions",
    type=click.IntRange(1),
    metavar="COUNT",
    help="Number of distant regions to spread the nodes over.  [default: 1]",
)
@click.option(
    "--region-delay",
    callback=read_with(_seconds),
    metavar="TIME",
    help="Additional one-way delay between two regions.  [default: 40ms]",
)
@click.option(
    "--region-bandwidth",
    callback=read_with(_rate),
    metavar="RATE",
    help="Bandwidth from each region to all others, shared by its nodes.  [default: no limit]",
)
@click.option(
    "--step",
    callback=read_with(_seconds),
    metavar="TIME",
    help='Duration of a training step, such as "20ms".  [default: estimated from the model]',
)
@click.option(
    "--time", "time_s", callback=read_with(_seconds), metavar="TIME", help="End the run after this much virtual time."
)
@click.option(
    "--workload",
    default="real",
    show_default=True,
    type=click.Choice(["real", "quadratic", "none"]),
    help=(
        "real trains SPEC. quadratic trains a toy problem of the same size, at almost no cost. none only exchanges "
        "messages."
    ),
)
@click.option(
    "--together",
    is_flag=True,
    help="Start all nodes at once, already knowing each other, instead of letting them join.",
)
@click.option(
    "--bad",
    callback=read_with(_bad),
    metavar="COUNT:ATTACK",
    help=(
        'Make some nodes spoil the others\' models: "3:flip". ATTACK is random, flip, labels, pull, flood, fail, alie, '
        "ipm, dissensus, projections, backdoor or donor. Accuracies are those of the other nodes."
    ),
)
@data.backbone
@click.option("--data-dir", default="", help="Folder that holds the data files.")
@click.option("--run-dir", type=click.Path(path_type=Path), help="Folder for the run.  [default: runs/NAME]")
@click.option(
    "--trials",
    type=click.IntRange(1),
    metavar="COUNT",
    help="Without SPEC: number of random trials, with seeds from --seed on.  [default: 1]",
)
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object on the last line.")
def simulate(
    spec: Path | None,
    nodes: int,
    seed: int,
    preset: str,
    step: float | None,
    time_s: float | None,
    workload: str,
    together: bool,
    bad: BadMembers | None,
    backbone: str,
    data_dir: str,
    run_dir: Path | None,
    trials: int | None,
    as_json: bool,
    **changes: Any,
) -> None:
    """Simulate a swarm in virtual time.

    Trains SPEC on --nodes simulated machines. They run the code of real nodes, and really train. DATA is your own data,
    as for `gossip train`.

    --preset sets the speeds, network and failures of the machines. The other options override single values of it.

    \b
    lan      in one room
    wan      rented, on two continents
    home     volunteers behind routers
    hostile  everything that can go wrong does

    Without SPEC, gossip tests itself. The seed draws a random trial, with nodes, connections and faults of every kind,
    and invariants are checked after every event. A failed trial prints what happened and how to replay it.

    Example: gossip simulate experiment.toml --nodes 100 --seed 7 --preset home --bandwidth 20mbit
    """
    context = click.get_current_context()
    given = {name for name in context.params if context.get_parameter_source(name) == ParameterSource.COMMANDLINE}
    if spec is None:
        if alien := sorted(given - {"seed", "trials", "as_json"}):
            typed = next(option.opts[0] for option in context.command.params if option.name == alien[0])
            raise click.UsageError(f"{typed} needs a SPEC: without one, each trial draws these settings itself")
        _play_trials(seed, trials or 1, as_json)
        return
    if trials:
        raise click.UsageError("--trials draws its own experiments: leave out SPEC")
    import math

    from gossip.observe import strict_json
    from gossip.sim.conditions import PRESETS
    from gossip.sim.simulation import Plan, Simulation
    from gossip.ui.simulation_console import SimulationConsole
    from gossip.ui.summary import print_summary

    experiment = experiments.ready(
        experiments.read_or_suggest(spec, backbone, nodes).on_this_machine(data_dir=data_dir)
    )
    console = SimulationConsole(f"{experiment.name}: {nodes} simulated nodes")
    plan = Plan(
        nodes=nodes,
        seed=seed,
        conditions=_changed(PRESETS[preset], changes),
        step_s=step,
        time_s=time_s or math.inf,
        together=together,
        workload=workload,
        bad=bad,
    )
    simulation = Simulation(experiment, plan, run_dir=run_dir, console=console)
    with console:
        result = simulation.run(simulation.interruptible)
    print_summary(result, console)
    if as_json:
        click.echo(strict_json(result))


def _changed(conditions: Conditions, changes: dict[str, Any]) -> Conditions:
    """The preset with the values that the user gave. A changed delay scales the preset's jitter with it."""
    given = {name: value for name, value in changes.items() if value is not None}
    if (rates := given.pop("bandwidth", None)) is not None:
        given |= dict(zip(("upload_bytes_per_s", "download_bytes_per_s"), rates, strict=True))
    names = {
        "delay": "delay_s",
        "churn": "churn_per_min",
        "region_delay": "region_delay_s",
        "region_bandwidth": "region_bytes_per_s",
    }
    found = {names.get(name, name): value for name, value in given.items() if name != "partition"}
    if "delay_s" in found and conditions.delay_s:
        found["jitter_s"] = conditions.jitter_s * found["delay_s"] / conditions.delay_s
    if "partition" in given:
        found["partitions"] = (given["partition"],)
    return replace(conditions, **found)


def _play_trials(first: int, count: int, as_json: bool) -> None:
    """Play trials with the seeds from `first` on, on all cores.

    The first trial that fails ends this: what happened in it is printed, and the exit status is 1.
    """
    from multiprocessing import get_context

    from rich.progress import track

    from gossip.observe import strict_json
    from gossip.platforms.limits import available_cores
    from gossip.sim.trial import TrialFailed, play
    from gossip.training.warmup import warm_up
    from gossip.ui.console import counted

    warm_up()  # once here, or every process of the pool would compile
    signal.signal(signal.SIGINT, signal.default_int_handler)  # raises KeyboardInterrupt, which ends the pool as well
    try:
        with get_context("spawn").Pool(available_cores()) as pool:
            played = pool.imap(play, range(first, first + count), chunksize=4)
            found = list(track(played, "trials", total=count, transient=True, disable=not sys.stdout.isatty()))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except TrialFailed as failure:
        click.echo(str(failure), err=True)
        if as_json:
            click.echo(strict_json({"error": str(failure).splitlines()[0]}))
        sys.exit(1)
    exchanges = sum(report.exchanges for report in found)
    halves = sum(report.half_finished for report in found)
    drift = max(report.drift for report in found)
    apart = [report.seed for report in found if report.kept_apart]
    if as_json:
        figures = {"trials": count, "exchanges": exchanges, "half_finished": halves, "drift_max": drift}
        click.echo(strict_json(figures | {"kept_apart": apart}))
    else:
        click.echo(
            f"{counted(count, 'trial')} passed: {exchanges:,} exchanges, of which {halves:,} reached one side only "
            f"(that moved the mean model by at most {drift:.1%}), "
            f"{sum(report.virtual_s for report in found) / 3600:.1f} h of virtual time"
        )
        if apart:
            seeds = ", ".join(map(str, apart))
            click.echo(f"the defence against bad members kept an honest one apart from the others with seed {seeds}")
