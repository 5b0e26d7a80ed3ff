"""The `gossip` command. Each command is a few lines: options in, one function called, result out.

Heavy imports happen inside the commands, so that --help is instant.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from gossip import __version__
from gossip.commands import (
    audit,
    background,
    board,
    data,
    deploy,
    directory,
    doctor,
    experiments,
    export,
    identity,
    log,
    lr_find,
    own,
    owner,
    plan,
    publish,
    queue,
    rollback,
    simulate,
    status,
    sweep,
    thanks,
    unit,
    volunteer,
    warmup,
)
from gossip.commands import meet as meeting
from gossip.commands import ticket as tickets
from gossip.commands.options import meet, open_port, read_with, sample
from gossip.commands.sections import SectionedGroup
from gossip.errors import GossipError, RunIsFinishedError, SpecError
from gossip.history import COMPLETED
from gossip.platforms import shell

as_json = click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object on the last line.")
data_dir = click.option("--data-dir", default="", help="Folder that holds the data files.")
run_dir = click.option("--run-dir", type=click.Path(path_type=Path), help="Folder for the run.  [default: runs/NAME]")

DATA_TWICE = "--data-dir goes with SPEC; DATA names the data already. To train on that folder: gossip {} FOLDER"
NO_DATA = "an experiment, whose data all members get"
NODE_NAME = re.compile(r"[A-Za-z0-9._-]{1,32}")


def _node_name(context: click.Context, option: click.Parameter, name: str | None) -> str | None:
    if name is not None and not NODE_NAME.fullmatch(name):
        raise click.BadParameter(f"{name!r}: expected 1 to 32 letters, digits, '.', '_' or '-'")
    return name


def _rate(rate: str) -> str:
    from gossip.spec.units import bytes_per_s_of

    if rate:
        bytes_per_s_of(rate)
    return rate


upload = click.option(
    "--upload",
    default="",
    metavar="RATE",
    callback=read_with(_rate),
    help='Upload limit per node, such as "1 mbit/s".  [default: none]',
)


@click.group(cls=SectionedGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="gossip")
def cli() -> None:
    """Train one neural network together, over ordinary internet links, with no server."""


@cli.command()
@click.argument("spec", metavar="[SPEC|DATA]", required=False, type=click.Path(path_type=Path))
@click.option(
    "--join", "ticket", default="", metavar="TICKET", help="Ticket of the swarm to join, or - for standard input."
)
@click.option(
    "--listen",
    help='Address to accept connections on, or "none".  [default: 7700, IPv4 and IPv6; with --join, any free port]',
)
@click.option(
    "--advertise",
    default="",
    metavar="HOST:PORT,...",
    help='Address where others reach this node, if it differs from --listen; "none" if they cannot.',
)
@open_port
@meet
@click.option("--shard", type=click.IntRange(min=0), help="Shard to train on.  [default: random, from the node's key]")
@click.option(
    "--key",
    "key_file",
    type=click.Path(path_type=Path),
    help="File with the key that identifies this node; created if missing.  [default: node.key in the run's folder]",
)
@click.option(
    "--secret",
    "secret_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help=(
        "File with a secret that all nodes share, instead of tickets. The first node starts with SPEC and creates "
        "the file if it is missing; the others use --join HOST:PORT."
    ),
)
@click.option(
    "--stay",
    is_flag=True,
    help="When the run is over, wait to be stopped. For supervisors that restart every program that ends.",
)
@own.options
@click.option(
    "--name",
    callback=_node_name,
    help="Name of the node in its events. Other members see it too, unless your identity has a name.  [default: node]",
)
@click.option("--fresh", is_flag=True, help="Start a new run, even if there is one to resume.")
@data_dir
@upload
@run_dir
@as_json
@click.option(
    "--detach", is_flag=True, help="Run in the background. The command returns once the node has started or failed."
)
@click.option(
    "--detached", type=int, hidden=True, help="Internal: file descriptor on which to report the start, or -1 for none."
)
@click.option("--follow", is_flag=True, hidden=True, help="Internal: events go to stdout; stops when stdin closes.")
@click.option(
    "--wait-for-others", is_flag=True, hidden=True, help="Internal: wait for a line on stdin before training."
)
def node(
    spec: Path | None,
    ticket: str,
    listen: str | None,
    advertise: str,
    open_port: bool | None,
    meet: tuple[str, ...],
    shard: int | None,
    key_file: Path | None,
    secret_file: Path | None,
    stay: bool,
    classes: str,
    time: str,
    same_as: tuple[str, ...],
    share: str,
    epsilon: float | None,
    delta: float | None,
    total_epsilon: float | None,
    label: str,
    backbone: str,
    name: str | None,
    fresh: bool,
    data_dir: str,
    upload: str,
    run_dir: Path | None,
    as_json: bool,
    detach: bool,
    detached: int | None,
    follow: bool,
    wait_for_others: bool,
) -> None:
    """Start a node in a new swarm, or join an existing one.

    SPEC starts a new swarm, and --join TICKET joins one. The node prints the command that lets another machine join:
    gossip node --join TICKET. Behind a home router, the first node needs --open-port or --meet.

    DATA is a folder of your own pictures, or a table. It stays on this machine, except for the samples that you
    send with --share (with a backbone, their features). `gossip node pictures --classes cat,dog,fox` starts such a
    swarm, even if you have no foxes, and `gossip node --join TICKET my-pictures` joins it.

    An interrupted run is resumed where it stopped: the run in --run-dir, or else the newest one in runs/ that belongs
    to SPEC or to the ticket's swarm. DATA is read again. Options that a run cannot change need --fresh.

    Example, for days on an unattended machine: gossip node experiment.toml --detach
    """
    from gossip.data.sources.opening import is_own_data
    from gossip.spec import is_known
    from gossip.spec.private_data import budget_of, no_private_method
    from gossip.ui.console import NodeConsole
    from gossip.ui.launcher_pipe import FollowedConsole

    if follow:  # before waiting for the ticket, so that the node joins soon after it comes
        import gossip.live.node  # noqa: F401
    if ticket == "-":
        # With --follow only one line is read: the launcher keeps the pipe open, and closes it to end this node.
        ticket = (sys.stdin.readline(8192) if follow else sys.stdin.read(8192)).strip()
    if not ticket and click.get_current_context().get_parameter_source("ticket") == ParameterSource.COMMANDLINE:
        raise click.UsageError("--join: the ticket is empty; gossip ticket RUN prints one, on a machine of the swarm")
    if secret_file and key_file and not ticket:
        raise click.UsageError("--key: the first node takes its key from the --secret file; leave out --key")
    if (listen or "").strip().lower() == "none" and (open_port or meet not in ((), ("none",))):
        raise click.UsageError("--meet and --open-port need a node that listens; leave out --listen none")
    brought = spec if spec and not is_known(spec) and is_own_data(spec) else None
    if (classes or time) and (ticket or not brought):
        raise click.UsageError("--classes and --time go with DATA that begins a swarm: gossip node DATA --classes a,b")
    if brought and not ticket and not fresh:
        run_dir = run_dir or own.earlier(brought)
    goes_on = run_dir is not None and (run_dir / "run.json").is_file()
    if brought and data_dir:
        raise click.UsageError(DATA_TWICE.format("node"))
    if same_as and not (brought and (ticket or goes_on)):
        raise click.UsageError("--as goes with data that you bring: gossip node --join TICKET DATA --as yours=theirs")
    if (label or share) and not brought:
        raise click.UsageError("--label and --share go with DATA: gossip node DATA --share 1%")
    if spec and not (spec.exists() or spec.suffix or is_known(spec)) and len(spec.parts) > 1:
        raise SpecError(f"{spec}: no such file or folder; expected an experiment file, or your own pictures or table")
    budget = budget_of(epsilon, delta, total_epsilon, share)
    if budget and not brought and (spec or not goes_on):
        raise no_private_method(NO_DATA)
    if backbone and not spec:
        raise click.UsageError("--backbone goes with DATA or SPEC; a node without photos of its own needs none")
    experiment = experiments.read(spec, backbone) if spec and not brought else None
    if experiment and experiment.lacks_features and not ticket:  # a node that joins gets them from the members
        experiment, data_dir = experiments.ready(experiment.on_this_machine(data_dir=data_dir)), ""
    context = click.get_current_context()
    if detach:
        background.start(background.words_of(context), ticket, as_json)
        return
    from gossip.live.node import NodeOptions, run_node
    from gossip.live.stop_signals import wait_to_be_stopped

    bring = None
    if brought and (ticket or goes_on):
        bring = own.bring(brought, same_as, label, backbone, may_ask=not follow and detached is None)
    elif brought:
        experiment = own.begin(brought, classes, time, label, backbone, budget)
    console: Any = background.console(detached) if detached is not None else NodeConsole()
    console = FollowedConsole() if follow else console
    options = NodeOptions(
        listen=listen or "",
        advertise=advertise,
        meet=meet,
        open_port=open_port,
        ticket=ticket,
        shard=shard,
        data_dir=data_dir,
        upload=upload,
        key_file=key_file,
        secret_file=secret_file,
        run_dir=run_dir,
        name=name or "",
        fresh=fresh,
        follow=follow,
        waits_for_others=wait_for_others,
        on_home=getattr(console, "move_in", lambda run: None),
        on_notice=getattr(console, "on_notice", lambda line: None),
        own=bring,
        brought=str(brought.expanduser().resolve()) if brought else "",
        share=share,
        budget=budget,
        classes=own.names_in(classes),
        time=time,
        label=label,
        cleared=background.cleared(context),
        anew=background.command_for_new_run(context),
    )
    try:
        with console:
            result = run_node(experiment, options, console)
    except RunIsFinishedError as error:
        if not stay:
            raise
        click.echo(str(error))
        wait_to_be_stopped()
    if not follow:
        _print_whereabouts(result["run"])
    _print_json(result, as_json)
    if stay and result["outcome"] in COMPLETED:
        wait_to_be_stopped()


@cli.command()
@click.argument("spec", metavar="SPEC|DATA", type=click.Path(path_type=Path))
@click.option("--nodes", default=4, show_default=True, type=click.IntRange(1, 256), help="Number of nodes.")
@click.option("--host", default="127.0.0.1", show_default=True, help="Address that the nodes listen on and advertise.")
@click.option(
    "--alone-steps",
    default=1000,
    show_default=True,
    type=click.IntRange(min=0),
    help=(
        "After the run, also train on each shard alone, for comparison: for as many steps as the "
        "shard's node took, but at most this many. 0 skips this."
    ),
)
@data.label
@data.backbone
@click.option("--init", default="", metavar="RUN|MODEL", help="With DATA: start from this trained model.")
@own.epsilon
@own.delta
@own.total_epsilon
@sample
@data_dir
@upload
@run_dir
@as_json
def train(
    spec: Path,
    label: str,
    backbone: str,
    init: str,
    epsilon: float | None,
    delta: float | None,
    total_epsilon: float | None,
    nodes: int,
    host: str,
    alone_steps: int,
    changes: dict[str, Any],
    data_dir: str,
    upload: str,
    run_dir: Path | None,
    as_json: bool,
) -> None:
    """Train a model with several nodes on this machine.

    Each node is a process of its own.

    SPEC is an experiment file, or the name of one that comes with gossip. DATA is your own data: a folder of pictures
    with a subfolder for each class, or anything else that `gossip data` reads. gossip writes an experiment file for it,
    which you can keep and change. For photos it starts from a pretrained network, which it downloads once.

    The run ends when the swarm has trained on train.samples samples. It ends earlier if it reaches
    train.target_accuracy, or after train.time. With train.plateau = 5, it also ends after five evaluations in a row
    without progress on the held-out samples.
    """
    from gossip.data.sources.account import account_in
    from gossip.data.sources.opening import is_own_data
    from gossip.deploy.local import Launcher
    from gossip.spec import is_known
    from gossip.spec.own_data import is_prepared
    from gossip.spec.private_data import budget_of, no_private_method

    budget, is_data = budget_of(epsilon, delta, total_epsilon), not is_known(spec) and is_own_data(spec)
    if budget and (init or not is_data):
        raise no_private_method("a model from --init" if is_data else NO_DATA)
    if is_data:
        if data_dir and not is_prepared(spec):
            raise click.UsageError(DATA_TWICE.format("train"))
        if budget:
            spec, label, backbone = own.synthetic(spec, label, backbone, budget), "", ""
        experiment = data.suggest_experiment(spec, nodes, label, init, changes, backbone)
    elif label or init:
        raise click.UsageError("--label and --init work only with DATA; in an experiment file, set model.init instead")
    else:
        experiment = experiments.read(spec, backbone, changes)
    experiment = experiments.ready(experiment.on_this_machine(data_dir=data_dir, upload=upload))
    launcher = Launcher(experiment, nodes=nodes, host=host, run_dir=run_dir)
    result = launcher.run(alone_steps=alone_steps) | account_in(Path(experiment.data.recipe).parent).as_json()
    _print_json(result, as_json)
    _refuse_failures(result)


@cli.command()
@run_dir
@as_json
def demo(run_dir: Path | None, as_json: bool) -> None:
    """Run a small demo swarm for a minute or two.

    Four nodes start with images of three digits each. Two more join, one is killed and one leaves. Together, the
    remaining four recognise all ten digits.
    """
    from gossip.commands.demo import run_demo

    result = run_demo(run_dir)
    _print_json(result, as_json)
    _refuse_failures(result)


@cli.command(name="eval")
@click.argument("run", metavar="RUN|MODEL.safetensors")
@click.option(
    "--recipe",
    default="",
    help="Another data set to evaluate on: a recipe's name or .toml file.  [default: the one it was trained on]",
)
@click.option(
    "--mistakes",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the surest mistakes to a picture (FILE.png), or all mistakes to a list (FILE.csv).",
)
@data_dir
@as_json
def evaluate(run: str, recipe: str, mistakes: Path | None, data_dir: str, as_json: bool) -> None:
    """Evaluate a model on held-out samples.

    Prints the accuracy, the confusion matrix, and the samples that the model gets wrong with the highest probability.
    The model can be that of a run, or any model file: the file describes its own layers. A model of a table can
    also be evaluated on all rows of another one: --data-dir test.csv; a model with a backbone on a folder of new
    photos. Where members had their own data, only the samples that a member would hold out count.
    """
    from gossip.commands.evaluate import evaluate_run

    _print_json(evaluate_run(run, data_dir, recipe, mistakes), as_json)


@cli.command()
@click.argument("run", metavar="RUN|MODEL.safetensors")
@click.argument("image", metavar="IMAGE|FOLDER|TABLE", type=click.Path(path_type=Path))
@click.argument("more", metavar="[IMAGE|FOLDER]...", nargs=-1, type=click.Path(path_type=Path))
@click.option("--out", type=click.Path(path_type=Path), help="Write the classes of all images or rows to a CSV file.")
@click.option(
    "--invert/--no-invert",
    default=None,
    help="Swap dark and bright first.  [default: only for dark digits, if the model was trained on light ones]",
)
@as_json
def predict(
    run: str, image: Path, more: tuple[Path, ...], out: Path | None, invert: bool | None, as_json: bool
) -> None:
    """Classify pictures, or the rows of a table, with a trained model.

    IMAGE is a picture of any size. Prints the most likely classes; for several pictures, a folder of them or a table of
    new rows, the most likely class of each. Pictures that cannot be read are named and left out. Rows with unknown
    words, unreadable cells or numbers in another unit are counted and marked.
    """
    from gossip.commands.evaluate import predict_image
    from gossip.commands.predict_many import are_many, predict_many

    if out is not None or more or are_many(image):
        _print_json(predict_many(run, image, out, invert, more), as_json)
    else:
        _print_json(predict_image(run, image, invert), as_json)


for command in (
    owner.pause,
    owner.resume,
    owner.stop,
    owner.set_,
    owner.ban,
    rollback.rollback,
    owner.owner_key,
    status.status,
    tickets.ticket,
    audit.audit,
    thanks.thanks,
    identity.identity,
    plan.plan,
    simulate.simulate,
    data.data,
    lr_find.lr_find,
    sweep.sweep,
    doctor.doctor,
    deploy.deploy,
    unit.unit,
    volunteer.volunteer,
    export.export,
    warmup.warmup,
    board.board,
    publish.publish,
    directory.directory,
    meeting.meet,
    queue.queue,
    log.log,
):
    cli.add_command(command)


def _print_json(result: dict[str, Any], wanted: bool) -> None:
    from gossip.observe import strict_json

    if wanted:
        click.echo(strict_json(result))


def _print_whereabouts(run: str) -> None:
    """Print where a node's model is and how to evaluate it; nothing where the node never trained."""

    from gossip.runs import RunFolder

    model = RunFolder(Path(run)).model
    if model.is_file():
        click.echo(f"model    {model}\nlook at it with\n  gossip eval {shell.quote(run)}")


def _refuse_failures(result: dict[str, Any]) -> None:
    """Raises GossipError where a node failed by itself, even if all others finished."""
    if failed := result["failed"]:
        raise GossipError(
            f"{len(failed)} of {len(result['nodes'])} nodes failed: {', '.join(failed)}; more in {result['run']}/nodes/"
        )
