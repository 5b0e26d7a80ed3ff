"""`gossip deploy up` and `add` install gossip on hosts, and start their nodes."""

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands import data, experiments, own
from gossip.commands.deploy_state import existing_state, name_option, state_root
from gossip.commands.options import PATH, flag, option, text_option
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.deploy.ssh.deployment import Options, StateFolder
    from gossip.deploy.ssh.hostfile import Host
    from gossip.deploy.ssh.next_run import Choice
    from gossip.deploy.ssh.program import Program
    from gossip.deploy.ssh.shipment import Shipment


class WithProgram(click.Command):
    """Passes the words after `--` as `command`, exactly as they are."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        command = args[end + 1 :]
        if len(command) == 1 and _is_spec(Path(command[0])):
            end, command = len(args), []
        try:
            remaining = super().parse_args(ctx, args[:end])
        except click.UsageError as error:
            if "unexpected extra" in error.message:
                advice = "write -- before a command, as in: up --hosts hosts -- python train.py"
                raise click.UsageError(f"{error.message}; {advice}", ctx) from None
            raise
        ctx.params["command"] = tuple(command)
        return remaining


def _is_spec(path: Path) -> bool:
    from gossip.builtin.spec import is_known

    return is_known(path) or path.is_dir() or path.suffix in (".toml", ".csv", ".tsv", ".zip", ".npz")


@click.command(cls=WithProgram)
@click.argument("spec", metavar="SPEC|DATA|-- COMMAND ...", required=False, type=PATH)
@option("--hosts", "Hostfile; `gossip deploy --help` has examples.", name="hostfile", required=True, type=PATH)
@text_option("--name", "Name for the deployment.  [default: the experiment's name, or the folder's]")
@option("--ssh-option NAME=VALUE", "Option for ssh -o; repeatable.", name="ssh_options", multiple=True)
@text_option("--wheelhouse DIR", "Local folder of wheels to install, for hosts without internet.")
@flag("--system-site-packages", "Use the dependencies that the hosts' Python already has.")
@option("--python", "Python to use on the hosts.", default="python3")
@text_option("--data-dir DIR", "Folder on the hosts that holds the data files.")
@option("--env NAME", "Environment variable to pass on to COMMAND; repeatable.", name="variables", multiple=True)
@option("--include PATH", "Hidden or ignored file, or credential, to send for COMMAND; repeatable.", multiple=True)
@flag("--fresh", "Begin a new run of COMMAND in any case. The last one is ended, and its files are fetched.")
@flag("--continue", "Go on with the last run, although COMMAND has changed.", name="continues")
@data.backbone
@own.classes
@own.time
@own.without_epsilon
@click.option("--yes", "-y", is_flag=True, help="Rent machines without asking.")
@flag("--dry-run", "Only print the commands that would rent machines, and the files that would be sent.")
@flag("--purge", "Replace a stopped rented machine even if its files cannot be saved.")
def up(
    spec: Path | None,
    command: tuple[str, ...],
    variables: tuple[str, ...],
    include: tuple[str, ...],
    fresh: bool,
    continues: bool,
    hostfile: Path,
    name: str,
    wheelhouse: str,
    backbone: str,
    classes: str,
    time: str,
    without_epsilon: bool,
    yes: bool,
    dry_run: bool,
    purge: bool,
    **install_options: Any,
) -> None:
    """Install gossip on all hosts and start the swarm.

    With -- COMMAND, the current folder is sent to the hosts, its requirements are installed, and each member runs
    COMMAND under `gossip run`. Example: gossip deploy up --hosts hosts -- python train.py

    Once a run is over, a changed COMMAND or file begins a new one. The last run's results are first fetched to runs/.

    With DATA, a folder of pictures or a table on this machine, each host trains on its own local data, which
    data=FOLDER specifies in the host's line of the hostfile. DATA serves only as an example of the format, and is not
    copied.

    With a SPEC that has a backbone, the features are computed on this machine and copied to the hosts.

    If the hostfile lists machines to rent, they are rented first, after you confirm. A stopped machine is replaced
    once its files are saved.

    If a host fails, fix the problem and run the same command again. It completes the remaining steps, and restarts
    nodes that died or left.
    """
    from msgspec.structs import replace

    from gossip.builtin.spec.sections import NodeSpec
    from gossip.commands.renting import print_rent_commands
    from gossip.deploy.ssh.deployment import Options, StateFolder
    from gossip.deploy.ssh.hostfile import read_hostfile
    from gossip.deploy.ssh.program import Program

    options = Options(wheelhouse=str(Path(wheelhouse).resolve()) if wheelhouse else "", **install_options)
    if (spec is None) != bool(command):
        raise click.UsageError("expected either an experiment or data, or -- and a command: up ... -- python train.py")
    if spec is None:
        if backbone or classes or time or options.data_dir:
            raise click.UsageError("--backbone, --classes, --time and --data-dir do not go with a command")
        if fresh and continues:
            raise click.UsageError("expected either --fresh or --continue")
        choice: Choice = "fresh" if fresh else "continue" if continues else ""
        program = Program(command=command, folder=str(Path.cwd()), included=include, variables=variables)
        _up_with_program(program, name, options, read_hostfile(hostfile), choice, yes, dry_run, purge)
        return
    if variables or include or fresh or continues:
        raise click.UsageError("--env, --include, --fresh and --continue go with a command: up ... -- python train.py")
    if experiments.is_data(spec):
        # Reset the node section, because this machine's data path does not apply to the hosts.
        experiment = own.experiment_for_new_swarm(spec, classes, time, "", backbone, without_epsilon=without_epsilon)
        experiment = replace(experiment, node=NodeSpec())
    elif classes or time:
        raise click.UsageError("--classes and --time go with DATA; in an experiment file, set train.time instead")
    else:
        experiment = experiments.read(spec, backbone)
    state = StateFolder(state_root(), name or experiment.name[:32])
    hosts = read_hostfile(hostfile)
    # Even a dry run needs the backbone features if a deployment exists, because the deployed experiment is compared
    # with this one.
    if not dry_run or state.exists():
        experiment = experiments.ensure_features(experiment)
    with state.exclusive_lock():
        if dry_run:
            print_rent_commands(state, state.build_plan(state.with_owner_key(experiment), options, hosts))
            return
        state.plan(experiment, options, hosts)
        _bring_up(state, yes, purge=purge)


def _up_with_program(
    program: Program,
    name: str,
    options: Options,
    hosts: list[Host],
    choice: Choice,
    is_confirmed: bool,
    is_dry_run: bool,
    purge: bool,
) -> None:
    from gossip.commands.renting import print_rent_commands
    from gossip.deploy.ssh.deployment import StateFolder
    from gossip.deploy.ssh.next_run import change_program
    from gossip.deploy.ssh.shipment import Shipment

    default_name = re.sub(r"[^A-Za-z0-9._-]+", "-", Path(program.folder).name).lstrip("._-")[:32] or "program"
    state = StateFolder(state_root(), name or default_name)
    shipment = Shipment(program, options, state)
    with state.exclusive_lock():
        deployment = state.build_plan(program, options, hosts)
        for line in shipment.description(with_files=is_dry_run):
            click.echo(printable(line))
        if is_dry_run:
            print_rent_commands(state, deployment)
            return
        earlier = state.load().program if state.exists() else None
        deployment.program = earlier or program
        state.save(deployment)
        if earlier is not None:
            change_program(state, program, shipment.files_hash, choice)
        _bring_up(state, is_confirmed, shipment=shipment, purge=purge)


@click.command()
@click.argument("host", nargs=-1, required=True, metavar="HOST [slots=N ...]")
@name_option
@click.option("--yes", "-y", is_flag=True, help="Rent machines without asking.")
def add(host: tuple[str, ...], name: str, yes: bool) -> None:
    """Add a host to the swarm, even while it trains.

    The arguments are the same as in a line of the hostfile.

    Example: gossip deploy add ada@lab5 slots=2
    """
    from gossip.builtin.spec import load
    from gossip.deploy.ssh.hostfile import parse_line
    from gossip.deploy.ssh.shipment import Shipment

    state = existing_state(name)
    with state.exclusive_lock():
        deployment = state.load()
        new_hosts = parse_line(list(host), "add", deployment.hosts)
        shipment = Shipment(deployment.program, deployment.options, state) if deployment.program else None
        for new_host in new_hosts:
            deployment.plan(new_host, 1 if shipment else load(state.spec).data.shards)
        state.save(deployment)
        labels = tuple(new_host.label for new_host in new_hosts)
        try:
            _bring_up(state, yes, labels, shipment)
        finally:
            deployment = state.load()
            if set(labels) & set(deployment.unreached):  # do not keep a new host that could not be reached
                deployment.forget_unreached(except_for=set(deployment.unreached) - set(labels))
                state.save(deployment)


def _bring_up(
    state: StateFolder,
    is_confirmed: bool,
    only: tuple[str, ...] = (),
    shipment: Shipment | None = None,
    purge: bool = False,
) -> None:
    """Rent missing machines and start the nodes. If `only` is not empty, it holds the labels of the hosts to start."""
    from gossip.commands.renting import rent_missing
    from gossip.deploy.ssh.operations import Operations
    from gossip.ui.formats import format_count

    operations = Operations(state, is_cancellable=True)
    operations.shipment = shipment
    operations.absent = rent_missing(operations, is_confirmed, only, purge)
    deployment = operations.deployment
    try:
        outcome = operations.bring_up(only)
    finally:
        for note in sorted(operations.notes):
            click.echo(printable(note))
    others = " (the other nodes keep training)" if len(outcome.failures) < len(deployment.hosts) else ""
    operations.raise_failures(outcome, "brought up", f"; fix that and run the same command again{others}")
    if operations.is_over and shipment is not None:
        return
    click.echo(
        f"{deployment.name} is up: {format_count(len(deployment.nodes), 'node')} on "
        f"{format_count(len(deployment.hosts), 'host')}\n  gossip deploy status --name {deployment.name} --watch"
    )
