"""The `gossip` command. Each subcommand checks its options, calls the library and prints the result.

Heavy imports happen inside the commands, so that --help is instant.

SPEC is an experiment file, which holds the settings of a run.
"""

import re
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from gossip import __version__
from gossip.commands import background, data, experiments, options, own, owner
from gossip.commands.options import FILE, PATH, bytes_per_s, checked_by, flag, option, text_option
from gossip.commands.output import print_json
from gossip.commands.sections import SECTIONS, SectionedGroup
from gossip.errors import GossipError, RunIsFinishedError
from gossip.node.history import COMPLETED
from gossip.platforms import shell

DATA_DIR_CONFLICT = "--data-dir goes with SPEC; DATA names the data already. To train on that folder: gossip {} FOLDER"
SHARED_DATA_DESCRIPTION = "an experiment, whose data all members get"
SCHEMA_OR_GROUP_WITHOUT_DATA = "--schema and --group go with DATA: gossip {} patients.csv --group patient_id"
NODE_NAME = re.compile(r"[A-Za-z0-9._-]{1,32}")


def _validate_node_name(name: str) -> str:
    if not NODE_NAME.fullmatch(name):
        raise click.BadParameter(f"{name!r}: expected 1 to 32 letters, digits, '.', '_' or '-'")
    return name


upload = text_option(
    "--upload RATE", 'Upload limit per node, such as "1 mbit/s".  [default: none]', read=checked_by(bytes_per_s)
)


@click.group(cls=SectionedGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="gossip")
def cli() -> None:
    """Train one neural network together, over ordinary internet links, with no server."""


@cli.command()
@click.argument("spec", metavar="[SPEC|DATA]", required=False, type=PATH)
@options.join
@options.listen
@options.advertise
@options.open_port
@options.meet
@option("--shard", "Shard to train on.  [default: random, from the node's key]", type=click.IntRange(min=0))
@option(
    "--key",
    "File with the key that identifies this node; created if missing.  [default: node.key in the run's folder]",
    name="key_file",
    type=PATH,
)
@options.secret
@flag("--stay", "When the run is over, wait to be stopped. For supervisors that restart every program that ends.")
@own.classes
@own.time
@own.same_as
@own.share
@own.privacy
@data.label
@data.schema
@data.group
@data.backbone
@option(
    "--name",
    "Name of the node in its events. Other members see it too, unless your identity has a name.  "
    "[default: the host's name; none with --epsilon]",
    read=_validate_node_name,
)
@flag("--fresh", "Start a new run, even if there is one to resume.")
@options.data_dir
@upload
@options.run_dir
@options.as_json
@flag("--detach", "Run in the background. The command returns once the node has started or failed.")
@option("--detached", "Internal: file descriptor on which to report the start, or -1 for none.", type=int, hidden=True)
@flag("--follow", "Internal: events go to stdout; stops when stdin closes.", hidden=True)
@flag("--wait-for-others", "Internal: wait for a line on stdin before training.", name="waits_for_others", hidden=True)
def node(
    spec: Path | None,
    ticket: str,
    listen: str | None,
    stay: bool,
    classes: str,
    time: str,
    same_as: tuple[str, ...],
    share: str,
    epsilon: float | None,
    delta: float | None,
    total_epsilon: float | None,
    without_epsilon: bool,
    label: str,
    schema: Path | None,
    group: str,
    backbone: str,
    name: str | None,
    fresh: bool,
    data_dir: str,
    run_dir: Path | None,
    detach: bool,
    detached: int | None,
    follow: bool,
    **other_options: Any,  # options that are passed to ExperimentOptions unchanged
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
    from gossip.builtin.spec.private_data import budget_from_options, privacy_unsupported_error
    from gossip.ui.console import NodeConsole
    from gossip.ui.launcher_pipe import LauncherPipeConsole

    if follow:  # do the slow import before waiting for the ticket, so that the node joins sooner
        import gossip.builtin.live.node  # noqa: F401
    # With --follow only one line is read: the launcher keeps the pipe open, and closes it to end this node.
    ticket = options.read_ticket(ticket, is_one_line=follow)
    if other_options["secret_file"] and other_options["key_file"] and not ticket:
        raise click.UsageError("--key: the first node takes its key from the --secret file; leave out --key")
    wants_inbound_links = other_options["open_port"] or other_options["meet"] not in ((), ("none",))
    if wants_inbound_links and (listen or "").strip().lower() == "none":
        raise click.UsageError("--meet and --open-port need a node that listens; leave out --listen none")
    data_path = spec if spec and experiments.is_data(spec, has_schema=bool(schema)) else None
    if (classes or time) and (ticket or not data_path):
        raise click.UsageError("--classes and --time go with DATA that begins a swarm: gossip node DATA --classes a,b")
    if data_path and not ticket and not fresh:
        run_dir = run_dir or own.find_unfinished_run(data_path)
    is_resuming = run_dir is not None and (run_dir / "run.json").is_file()
    if data_path and data_dir:
        raise click.UsageError(DATA_DIR_CONFLICT.format("node"))
    if same_as and not (data_path and (ticket or is_resuming)):
        raise click.UsageError("--as goes with data that you bring: gossip node --join TICKET DATA --as yours=theirs")
    if (label or share) and not data_path:
        raise click.UsageError("--label and --share go with DATA: gossip node DATA --share 1%")
    if (schema or group) and not data_path:
        raise click.UsageError(SCHEMA_OR_GROUP_WITHOUT_DATA.format("node"))
    read_options = data.parse_read_options(schema, group)
    budget = budget_from_options(epsilon, delta, total_epsilon, share, without_epsilon=without_epsilon)
    if budget and not data_path and (spec or not is_resuming):
        raise privacy_unsupported_error(SHARED_DATA_DESCRIPTION)
    if backbone and not spec:
        raise click.UsageError("--backbone goes with DATA or SPEC; a node without photos of its own needs none")
    experiment = experiments.read(spec, backbone) if spec and not data_path else None
    if experiment and experiment.lacks_features and not ticket:  # a joining node downloads the features
        experiment = experiments.ensure_features(experiment.on_this_machine(data_dir=data_dir))
        data_dir = ""
    context = click.get_current_context()
    if detach:
        background.start(background.rebuild_arguments(context), ticket)
        return
    from gossip.builtin.live.node import ExperimentOptions, run_node
    from gossip.builtin.live.stop_signals import wait_to_be_stopped

    member_data = None
    if data_path and (ticket or is_resuming):
        member_data = own.data_for_joining(
            data_path, same_as, label, backbone, read_options, may_ask=not follow and detached is None
        )
    elif data_path:
        experiment = own.experiment_for_new_swarm(
            data_path, classes, time, label, backbone, budget, read_options, without_epsilon=without_epsilon
        )
    console: Any = background.console(detached) if detached is not None else NodeConsole()
    console = LauncherPipeConsole() if follow else console
    node_options = ExperimentOptions(
        listen=listen or "",
        ticket=ticket,
        data_dir=data_dir,
        run_dir=run_dir,
        name=name or "",
        fresh=fresh,
        follow=follow,
        on_run_folder=getattr(console, "redirect_to_run_log", lambda run: None),
        on_notice=getattr(console, "on_notice", lambda line: None),
        own=member_data,
        brought=str(data_path.expanduser().resolve()) if data_path else "",  # the path of this member's own data
        share=share,
        budget=budget,
        without_epsilon=without_epsilon,
        classes=own.parse_class_names(classes),
        time=time,
        label=label,
        read_options=read_options,
        cleared=background.cleared_parameters(context),
        new_run_command=background.command_for_new_run(context),
        **other_options,
    )
    try:
        with console:
            result = run_node(experiment, node_options, console)
    except RunIsFinishedError as error:
        if not stay:
            raise
        click.echo(str(error))
        wait_to_be_stopped()
    if not follow:
        _print_model_location(result["run"])
    print_json(result)
    if stay and result["outcome"] in COMPLETED:
        wait_to_be_stopped()


@cli.command()
@click.argument("spec", metavar="SPEC|DATA", type=PATH)
@option("--nodes", "Number of nodes.", default=4, type=click.IntRange(1, 256))
@option("--host", "Address that the nodes listen on and advertise.", default="127.0.0.1")
@option(
    "--alone-steps",
    "After the run, also train on each shard alone, for comparison: for as many steps as the "
    "shard's node took, but at most this many. 0 skips this.",
    default=1000,
    type=click.IntRange(min=0),
)
@data.label
@data.schema
@data.group
@data.backbone
@text_option("--init RUN|MODEL", "With DATA: start from this trained model.")
@own.privacy
@options.sample
@options.data_dir
@upload
@options.run_dir
@options.as_json
def train(
    spec: Path,
    label: str,
    schema: Path | None,
    group: str,
    backbone: str,
    init: str,
    epsilon: float | None,
    delta: float | None,
    total_epsilon: float | None,
    without_epsilon: bool,
    nodes: int,
    host: str,
    alone_steps: int,
    changes: dict[str, Any],
    data_dir: str,
    upload: str,
    run_dir: Path | None,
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
    from gossip.builtin.spec.own_data import is_prepared
    from gossip.builtin.spec.private_data import budget_from_options, privacy_unsupported_error
    from gossip.data.sources.account import load_file_summary
    from gossip.deploy.local import Launcher

    budget = budget_from_options(epsilon, delta, total_epsilon, without_epsilon=without_epsilon)
    is_data = experiments.is_data(spec, has_schema=bool(schema))
    if budget and (init or not is_data):
        raise privacy_unsupported_error("a model from --init" if is_data else SHARED_DATA_DESCRIPTION)
    if is_data:
        if data_dir and not is_prepared(spec):
            raise click.UsageError(DATA_DIR_CONFLICT.format("train"))
        read_options = data.parse_read_options(schema, group)
        if budget:
            synthetic_folder = own.release_synthetic_data(spec, label, backbone, budget, read_options)
            experiment = data.suggest_experiment(synthetic_folder, nodes, "", init, changes)
        else:
            if not without_epsilon:
                own.refuse_data_that_had_epsilon(spec, label, read_options)
            experiment = data.suggest_experiment(spec, nodes, label, init, changes, backbone, read_options)
    elif schema or group:
        raise click.UsageError(SCHEMA_OR_GROUP_WITHOUT_DATA.format("train"))
    elif label or init:
        raise click.UsageError("--label and --init work only with DATA; in an experiment file, set model.init instead")
    else:
        experiment = experiments.read(spec, backbone, changes)
    experiment = experiments.ensure_features(experiment.on_this_machine(data_dir=data_dir, upload=upload))
    launcher = Launcher(experiment, nodes=nodes, host=host, run_dir=run_dir)
    _report(launcher.run(alone_steps=alone_steps) | load_file_summary(Path(experiment.data.recipe).parent).as_json())


@cli.command()
@options.run_dir
@options.as_json
def demo(run_dir: Path | None) -> None:
    """Run a small demo swarm for a minute or two.

    Four nodes start with images of three digits each. Two more join, one is killed and one leaves. Together, the
    remaining four recognise all ten digits.
    """
    from gossip.commands.demo import run_demo

    _report(run_demo(run_dir))


@cli.command(name="eval")
@click.argument("run", metavar="RUN|MODEL.safetensors")
@text_option(
    "--recipe", "Another data set to evaluate on: a recipe's name or .toml file.  [default: the one it was trained on]"
)
@option(
    "--mistakes FILE",
    "Write the most confident mistakes to a picture (FILE.png), or all mistakes to a list (FILE.csv).",
    type=FILE,
)
@options.data_dir
@options.as_json
def evaluate(run: str, recipe: str, mistakes: Path | None, data_dir: str) -> None:
    """Evaluate a model on held-out samples.

    Prints the accuracy, the confusion matrix, and the samples that the model gets wrong with the highest probability.
    The model can be a run's model or any model file, since the file describes its own layers. With --data-dir, a model
    for tabular data can also be evaluated on all rows of another table (--data-dir test.csv), and a model with a
    backbone on a folder of new photos. Of a member's own data, only the held-out samples are evaluated.
    """
    from gossip.commands.evaluate import evaluate_run

    print_json(evaluate_run(run, data_dir, recipe, mistakes))


@cli.command()
@click.argument("run", metavar="RUN|MODEL.safetensors")
@click.argument("image", metavar="IMAGE|FOLDER|TABLE", type=PATH)
@click.argument("more", metavar="[IMAGE|FOLDER]...", nargs=-1, type=PATH)
@option("--out", "Write the classes of all images or rows to a CSV file.", type=PATH)
@option(
    "--invert/--no-invert",
    "Swap dark and bright first.  [default: only for dark digits, if the model was trained on light ones]",
    default=None,
)
@options.as_json
def predict(run: str, image: Path, more: tuple[Path, ...], out: Path | None, invert: bool | None) -> None:
    """Classify pictures, or the rows of a table, with a trained model.

    IMAGE is a picture of any size. For one picture, the most likely classes are printed. For several pictures, a folder
    or a table, the predicted class of each is printed. After training with class weights, that can be a rare class
    that is not the most likely one. Unreadable pictures are reported and skipped. Rows with unknown categories,
    unreadable cells or numbers in a different unit are counted and marked.
    """
    from gossip.commands.evaluate import predict_image
    from gossip.commands.predict_many import is_batch_input, predict_many

    if out is not None or more or is_batch_input(image):
        print_json(predict_many(run, image, out, invert, more))
    else:
        print_json(predict_image(run, image, invert))


for command in (owner.pause, owner.resume, owner.stop, owner.set_, owner.ban, owner.owner_key):
    cli.add_command(command)
# Every other command is the function NAME in commands/NAME.py.
for name in [name.replace("-", "_") for names in SECTIONS.values() for name in names if name not in cli.commands]:
    cli.add_command(getattr(import_module(f"gossip.commands.{name}"), name))


def _print_model_location(run: str) -> None:
    """Print where a node's model is and how to evaluate it, if the node saved one."""

    from gossip.node.folder import RunFolder

    model = RunFolder(Path(run)).model
    if model.is_file():
        click.echo(f"model    {model}\nlook at it with\n  gossip eval {shell.quote(run)}")


def _report(result: dict[str, Any]) -> None:
    """Print a swarm's result for --json. Raises GossipError if any node failed, even if the other nodes finished."""
    print_json(result)
    if failed := result["failed"]:
        raise GossipError(
            f"{len(failed)} of {len(result['nodes'])} nodes failed: {', '.join(failed)}; "
            f"the logs are in {result['run']}/nodes/"
        )
