"""`gossip plan`: estimates the memory, disk space, traffic and time that a run will need."""

import contextlib
import math
import shutil
import sys
import textwrap
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands import data, experiments
from gossip.commands.options import PATH, bytes_per_s, checked_by, data_dir, is_given, option, text_option
from gossip.commands.output import progress
from gossip.errors import SpecError
from gossip.platforms import shell

if TYPE_CHECKING:
    from gossip.deploy.planning.prices import Prices
    from gossip.loop.look import Look

EXPERIMENT_S, PROGRAM_S = 5.0, 30.0  # the defaults of --seconds
EXPERIMENT_OPTIONS = ("backbone", "data_dir", "slots", "measured")
PROGRAM_OPTIONS = ("steps", "timeout")


class Milliseconds(click.FloatRange):
    """A number, which may end in "ms" as the delays of `gossip simulate` do."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number: Any = str(value).lower().removesuffix("ms")
        return super().convert(number, param, ctx)


class NotesDashes(click.Command):
    """Records whether -- was given, which click drops."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta["has_dashes"] = "--" in args
        return super().parse_args(ctx, args)


@click.command(cls=NotesDashes)
@click.argument("words", metavar="SPEC|DATA|-- COMMAND ...", nargs=-1, required=True, type=click.UNPROCESSED)
@option(
    "--nodes",
    "Number of nodes. For a command, this is shown besides 2 to 32.",
    default=4,
    type=click.IntRange(1, 100_000),
)
@data.backbone
@data_dir
@text_option(
    "--upload RATE", 'Upload limit per node, such as "1 mbit/s".  [default: none]', read=checked_by(bytes_per_s)
)
@option(
    "--round-trip MS",
    "Round-trip time between two nodes, in milliseconds.",
    name="round_trip_ms",
    default=40.0,
    type=Milliseconds(min=0),
)
@option(
    "--slots", "Number of nodes that share a machine's cores.  [default: one core per node]", type=click.IntRange(1, 64)
)
@option("--measured FILE", "Use the machines in this file, written by gossip deploy measure.", type=PATH)
@option("--hosts FILE", "Hostfile, as for gossip deploy. Adds the price, and sets --nodes.", type=PATH)
@option(
    "--seconds",
    f"Duration of the measurement, in seconds. Unless it is given, a command gets up to {PROGRAM_S:g}.",
    default=EXPERIMENT_S,
    type=click.FloatRange(min=0.1),
)
@option(
    "--timeout SECONDS",
    "Limit on a command's whole time, including its start.",
    default=600.0,
    type=click.FloatRange(min=0.1),
)
@option("--steps N", "As for gossip run.", type=click.IntRange(min=1))
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of text.")
def plan(words: tuple[str, ...], hosts: Path | None, as_json: bool, **options: Any) -> None:
    """Estimate the memory, disk, traffic and time of a run.

    COMMAND is your own program, as for gossip run. It trains alone for a short while, and what it writes is discarded.
    The estimate is for 2 to 32 machines like this one, on typical links or on that of --upload and --round-trip.

    For the experiment SPEC, this times real training steps and weight exchanges on this machine for a few seconds, so
    keep the machine otherwise idle. The estimate is for --nodes machines like this one. With --measured, time and
    traffic are estimated for the machines in that file. DATA is your own data: it is preprocessed and cached, and
    `gossip train` reuses the result.

    With IID data, the command also estimates the speed-up: how much sooner the nodes reach the accuracy that a single
    node has after train.samples samples, how many samples they need, and at what size more machines stop helping. This
    estimate is omitted with a backbone, because a single node trains the small classifier sooner than a swarm does.

    \b
      gossip plan -- python train.py
      gossip plan experiment.toml --nodes 16 --upload "2 mbit/s"
    """
    from gossip.util.strict_json import strict_json

    is_program = _is_program(words)
    for name in filter(is_given, EXPERIMENT_OPTIONS if is_program else PROGRAM_OPTIONS):
        other = "SPEC or DATA" if is_program else "-- COMMAND"
        raise click.UsageError(f"--{name.replace('_', '-')} goes with {other}; leave it out")
    prices = None
    if hosts is not None:
        from gossip.deploy.planning.prices import read_prices

        prices = read_prices(hosts)
        options["nodes"] = options["nodes"] if is_given("nodes") else prices.members
    if is_program:
        result, lines = _plan_program(words, prices, **options)
    else:
        with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
            result, lines = _plan_experiment(Path(words[0]), prices, **options)
    click.echo(strict_json(result) if as_json else "\n".join(lines))


def _is_program(words: tuple[str, ...]) -> bool:
    """Return whether the arguments are a command. Raises an error that shows the command, if one was probably meant."""
    from gossip.node.folder import RunFolder

    first = Path(words[0])
    if click.get_current_context().meta["has_dashes"] and (len(words) > 1 or shutil.which(words[0])):
        return True
    if len(words) > 1 or first.suffix == ".py":
        command = shell.join(["python", *words] if first.suffix == ".py" else words)
        raise click.UsageError(f"expected one SPEC or DATA, or a command after --, as in: gossip plan -- {command}")
    if any(first.glob("run.json")) and (program := RunFolder(first).notes().get("program")) is not None:
        command = program.get("command", "COMMAND")
        raise SpecError(f"{first}: holds a program's run; to plan it, give its command: gossip plan -- {command}")
    return False


def _plan_program(
    command: tuple[str, ...],
    prices: Prices | None,
    *,
    nodes: int,
    upload: str,
    round_trip_ms: float,
    seconds: float,
    timeout: float,
    steps: int | None,
    **_: object,
) -> tuple[dict[str, Any], list[str]]:
    from gossip.commands.programs.looking import look_at
    from gossip.deploy.planning.program_report import TYPICAL_LINKS, plan_program, program_lines
    from gossip.deploy.planning.program_run import Link

    look_s = seconds if is_given("seconds") else PROGRAM_S
    with progress("seconds measured") as report:

        def show(look: Look | None, elapsed_s: float) -> None:
            stage = f"{look.steps:,} steps" if look and look.steps else f"starting for {elapsed_s:.0f} s"
            report(int(min(look.seconds, look_s)) if look else 0, math.ceil(look_s), f"({stage})")

        look = look_at(command, look_s, timeout, steps, show)
    link = Link("your link", bytes_per_s(upload) if upload else TYPICAL_LINKS[0].bytes_per_s, round_trip_ms / 1e3)
    result = plan_program(look, [link] if upload or is_given("round_trip_ms") else TYPICAL_LINKS, [nodes], prices)
    return result, program_lines(result)


def _plan_experiment(
    spec: Path,
    prices: Prices | None,
    *,
    nodes: int,
    backbone: str,
    data_dir: str,
    upload: str,
    round_trip_ms: float,
    slots: int | None,
    measured: Path | None,
    seconds: float,
    **_: object,
) -> tuple[dict[str, Any], list[str]]:
    from gossip.deploy.planning import estimate
    from gossip.deploy.planning.forecast import estimate_for_machines, lines_with_machines
    from gossip.deploy.planning.measured import read_measured

    swarm = None
    if measured is not None:
        for name, option_name in (("nodes", "--nodes"), ("round_trip_ms", "--round-trip"), ("slots", "--slots")):
            if is_given(name):
                raise click.UsageError(
                    f"{option_name} and --measured: the measured file already sets this; leave one out"
                )
        swarm = read_measured(measured)
        nodes = swarm.nodes
    experiment = experiments.read_or_suggest(spec, backbone, nodes).on_this_machine(data_dir=data_dir, upload=upload)
    if experiment.note:
        click.echo(experiment.note, err=True)
    forecast = estimate.plan(
        experiment, nodes=nodes, round_trip_s=round_trip_ms / 1e3, seconds=seconds, slots=slots or 0
    )
    if swarm is not None and measured is not None:
        forecast = estimate_for_machines(forecast, experiment, swarm, measured)
    lines = estimate.lines(forecast) if swarm is None else lines_with_machines(forecast)
    if prices is not None:
        from gossip.deploy.planning.prices import format_price, price_note

        seconds = (forecast["speedup"] or forecast["time"])["seconds"]
        forecast |= {"price": (price := prices.of_run(nodes, seconds)), "prices": asdict(prices)}
        lines += [] if price is None else ["", f"price    {format_price(price)}"]
        lines += ["", *textwrap.wrap(price_note(forecast["prices"]), 80)]
    return forecast, lines
