"""`gossip plan`: estimates what a run will cost, before it begins."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from gossip.commands import data, experiments


class Milliseconds(click.FloatRange):
    """A number, which may end in "ms" as the delays of `gossip simulate` do."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number: Any = str(value).lower().removesuffix("ms")
        return super().convert(number, param, ctx)


@click.command()
@click.argument("spec", metavar="SPEC|DATA", type=click.Path(path_type=Path))
@click.option("--nodes", default=4, show_default=True, type=click.IntRange(1, 100_000), help="Number of nodes.")
@data.backbone
@click.option("--data-dir", default="", help="Folder that holds the data files.")
@click.option(
    "--upload", default="", metavar="RATE", help='Upload limit per node, such as "1 mbit/s".  [default: none]'
)
@click.option(
    "--round-trip",
    "round_trip_ms",
    default=40.0,
    show_default=True,
    metavar="MS",
    type=Milliseconds(min=0),
    help="Round-trip time between two nodes, in milliseconds.",
)
@click.option(
    "--slots",
    type=click.IntRange(1, 64),
    help="Number of nodes that share a machine's cores.  [default: one core per node]",
)
@click.option(
    "--measured",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Use the machines in this file, written by gossip deploy measure.",
)
@click.option(
    "--seconds",
    default=5.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Duration of the measurement, in seconds.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of text.")
@click.pass_context
def plan(
    context: click.Context,
    spec: Path,
    nodes: int,
    backbone: str,
    data_dir: str,
    upload: str,
    round_trip_ms: float,
    slots: int | None,
    measured: Path | None,
    seconds: float,
    as_json: bool,
) -> None:
    """Estimate the memory, disk, traffic and time of a run.

    Measures real steps and exchanges of SPEC on this machine for a few seconds; nothing else should run here meanwhile.
    The estimate is for --nodes machines like this one. With --measured, time and traffic are those of the machines in
    that file. DATA is your own data: it is prepared as by `gossip train`, which then finds it ready.

    With IID data it also says how much sooner the nodes reach the accuracy that one node has after train.samples, how
    many samples they need for that, and when another machine stops paying. With a backbone there is no speed-up.

    Example: gossip plan experiment.toml --nodes 16 --upload "2 mbit/s"
    """
    from gossip.deploy.planning.estimate import lines
    from gossip.deploy.planning.estimate import plan as forecast
    from gossip.deploy.planning.forecast import lines_with_machines, on_machines
    from gossip.deploy.planning.measured import read_measured
    from gossip.observe import strict_json

    swarm = None
    if measured is not None:
        for name, option in (("nodes", "--nodes"), ("round_trip_ms", "--round-trip"), ("slots", "--slots")):
            if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
                raise click.UsageError(f"{option} and --measured: the measured file already sets this; leave one out")
        swarm = read_measured(measured)
        nodes = swarm.nodes
    with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
        experiment = experiments.read_or_suggest(spec, backbone, nodes)
    experiment = experiment.on_this_machine(data_dir=data_dir, upload=upload)
    if experiment.note:
        click.echo(experiment.note, err=True)
    found = forecast(
        experiment,
        nodes=nodes,
        round_trip_s=round_trip_ms / 1e3,
        seconds=seconds,
        slots=slots or 0,
    )
    if swarm is not None and measured is not None:
        found = on_machines(found, experiment, swarm, measured)
    shown = lines(found) if swarm is None else lines_with_machines(found)
    click.echo(strict_json(found) if as_json else "\n".join(shown))
