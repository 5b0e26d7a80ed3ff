"""`gossip deploy`: a swarm on hosts that ssh reaches.

Each command is options in, one operation called, a table out.
"""

from __future__ import annotations

import os
import shlex
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands import data, experiments, own
from gossip.commands.owner import as_json, key_file, tell_swarm
from gossip.commands.renting import give_back, look_for_rented, print_orders, rent_missing
from gossip.errors import GossipError, SpecError

if TYPE_CHECKING:
    from gossip.deploy.queued_swarm import QueuedSwarm
    from gossip.deploy.ssh.deployment import Deployment, StateFolder
    from gossip.deploy.ssh.failures import HostError
    from gossip.deploy.ssh.hostfile import Host
    from gossip.deploy.ssh.operations import Operations
    from gossip.spec import Experiment

WATCH_EVERY_S = 2.0
PATIENCE_S = 60.0  # for an `up` to notice that the deployment goes down
MEASURED = "measured.json"  # in the deployment's state folder
# Without listen= the ports of a script's nodes begin at one of these, so that two swarms on one machine hardly ever
# want the same. Linux gives the ports above them to outgoing connections.
PORTS = range(20_000, 32_000)

by_name = click.option("--name", default="", help="Name of the deployment.  [default: the only one]")


class Commands(click.Group):
    """Prints errors as one line. Exit status: 0 done; 1 a host failed, or an error that the user can fix; 2 wrong
    usage; 130 Ctrl-C."""

    def invoke(self, ctx: click.Context) -> Any:
        from gossip.ui.streams import printable

        signal.signal(signal.SIGINT, signal.default_int_handler)  # raises KeyboardInterrupt: connections are closed
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            print(
                "\ngossip: interrupted; nodes and rented machines go on: `up` goes on too, `down` ends them",
                file=sys.stderr,
            )
            sys.exit(130)
        except GossipError as error:
            print(f"gossip: {printable(str(error))}", file=sys.stderr)
            sys.exit(error.exit_status)
        except OSError as error:  # on this machine: a full disk, or no permission
            where = error.filename2 or error.filename or _states()
            print(
                (f"gossip: {where}: {error.strerror}; make room, or set GOSSIP_DEPLOY_STATE to another folder"),
                file=sys.stderr,
            )
            sys.exit(1)


@click.group(cls=Commands)
def deploy() -> None:
    """Run a swarm on machines that you reach with ssh."""


@deploy.command()
@click.argument("spec", metavar="SPEC|DATA", type=click.Path(path_type=Path))
@click.option(
    "--hosts", "hostfile", required=True, type=click.Path(path_type=Path), help="Hostfile, with one host per line."
)
@click.option("--name", default="", help="Name for the deployment.  [default: the experiment's name]")
@click.option("--ssh-option", "ssh_options", multiple=True, metavar="NAME=VALUE", help="Option for ssh -o; repeatable.")
@click.option(
    "--wheelhouse", default="", metavar="DIR", help="Local folder of wheels to install, for hosts without internet."
)
@click.option("--system-site-packages", is_flag=True, help="Use the dependencies that the hosts' Python already has.")
@click.option("--python", default="python3", show_default=True, help="Python to use on the hosts.")
@click.option("--data-dir", default="", metavar="DIR", help="Folder on the hosts that holds the data files.")
@data.backbone
@own.classes
@own.time
@click.option("--yes", "-y", is_flag=True, help="Rent machines without asking.")
@click.option("--dry-run", is_flag=True, help="Only print the commands that would rent machines.")
def up(
    spec: Path,
    hostfile: Path,
    name: str,
    ssh_options: tuple[str, ...],
    wheelhouse: str,
    system_site_packages: bool,
    python: str,
    data_dir: str,
    backbone: str,
    classes: str,
    time: str,
    yes: bool,
    dry_run: bool,
) -> None:
    """Install gossip on all hosts and start the swarm.

    With DATA, a folder of pictures or a table on this machine, each host trains on data of its own: the folder that
    data=FOLDER names in its line of the hostfile. DATA itself only shows what they are like, and is not copied.

    With a SPEC that has a backbone, the features are computed on this machine and copied to the hosts.

    If the hostfile lists machines to rent, they are rented first, after a question.

    If a host fails, fix the problem and run the same command again. It does what is left to do, and resumes nodes that
    died or left.
    """
    from msgspec.structs import replace

    from gossip.data.sources.opening import is_own_data
    from gossip.deploy.ssh.deployment import Options, StateFolder
    from gossip.deploy.ssh.hostfile import read_hostfile
    from gossip.spec import is_known
    from gossip.spec.sections import NodeSpec

    if not is_known(spec) and is_own_data(spec):
        experiment = own.begin(spec, classes, time, "", backbone)
        experiment = replace(
            experiment, node=NodeSpec()
        )  # where the data are on this machine is no matter of the hosts
    elif classes or time:
        raise click.UsageError("--classes and --time go with DATA; in an experiment file, set train.time instead")
    else:
        experiment = experiments.read(spec, backbone)
    state = StateFolder(_states(), name or experiment.name[:32])
    options = Options(
        python=python,
        wheelhouse=str(Path(wheelhouse).resolve()) if wheelhouse else "",
        system_site_packages=system_site_packages,
        data_dir=data_dir,
        ssh_options=ssh_options,
    )
    hosts = read_hostfile(hostfile)
    if not dry_run or state.exists():  # a deployment's experiment is compared with this one
        experiment = experiments.ready(experiment)
    with state.alone():
        if dry_run:
            print_orders(state, state.planned(state.owned(experiment), options, hosts))
            return
        state.plan(experiment, options, hosts)
        _bring_up(_open(state, partial(rent_missing, is_agreed=yes)))


@deploy.command()
@click.argument("host", nargs=-1, required=True, metavar="HOST [slots=N ...]")
@by_name
@click.option("--yes", "-y", is_flag=True, help="Rent machines without asking.")
def add(host: tuple[str, ...], name: str, yes: bool) -> None:
    """Add a host to the swarm, even while it trains.

    The arguments are the same as in a line of the hostfile.

    Example: gossip deploy add ada@lab5 slots=2
    """
    from gossip.deploy.ssh.hostfile import parse_line

    state = _state(name)
    with state.alone():
        deployment = state.load()
        newcomers = parse_line(list(host), "add", deployment.hosts)
        for newcomer in newcomers:
            deployment.plan(newcomer, state.shards())
        state.save(deployment)
        labels = tuple(newcomer.label for newcomer in newcomers)
        try:
            _bring_up(_open(state, partial(rent_missing, is_agreed=yes, only=labels)), labels)
        finally:
            deployment = state.load()
            if set(labels) & set(deployment.unreached):
                deployment.forget_unreached(but=set(deployment.unreached) - set(labels))
                state.save(deployment)


@deploy.command()
@by_name
@as_json
@click.option("--watch", is_flag=True, help="Update the table every 2 s, until Ctrl-C.")
def status(name: str, as_json: bool, watch: bool) -> None:
    """Show the state of all hosts and nodes."""
    from rich.live import Live

    from gossip.deploy.ssh.status_table import refuse_failures, status_json, status_table
    from gossip.observe import strict_json

    operations = _open(_state(name))
    console, outcome = operations.console, operations.status()
    if watch and console.is_terminal:
        with Live(status_table(operations, outcome, console), console=console, auto_refresh=False) as live:
            while True:
                time.sleep(WATCH_EVERY_S)
                outcome = operations.status()
                live.update(status_table(operations, outcome, console), refresh=True)
    console.print(status_table(operations, outcome, console))
    if as_json:
        click.echo(strict_json(status_json(operations, outcome)))
    refuse_failures(operations, outcome, "asked", with_reasons=True)


@deploy.command()
@click.argument("what", required=False, default="", metavar="[HOST|NODE]")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines, until Ctrl-C.")
@click.option("-n", "--lines", default=20, show_default=True, type=click.IntRange(0, 10_000), help="Lines per node.")
@by_name
def logs(what: str, follow: bool, lines: int, name: str) -> None:
    """Print the logs of all nodes, one host or one node."""
    from gossip.deploy.ssh.status_table import refuse_failures
    from gossip.ui.streams import printable

    operations = _open(_state(name))
    hosts, nodes = _chosen(operations.deployment, what)
    width = max((len(node.name) for node in operations.deployment.nodes), default=2)

    def show(node: str, line: str) -> None:
        click.echo(f"{node:>{width}} | {printable(line)}")

    refuse_failures(operations, operations.follow(hosts, nodes, lines, follow, show), "read", with_reasons=True)


@deploy.command()
@by_name
@key_file
@as_json
def pause(name: str, key_file: Path | None, as_json: bool) -> None:
    """Pause training on every node.

    Paused nodes still answer each other and let others join.
    """
    _tell("pause", "", name, key_file, as_json)


@deploy.command()
@by_name
@key_file
@as_json
def resume(name: str, key_file: Path | None, as_json: bool) -> None:
    """Resume training on every node."""
    _tell("resume", "", name, key_file, as_json)


@deploy.command()
@by_name
@key_file
@as_json
def stop(name: str, key_file: Path | None, as_json: bool) -> None:
    """End the run on every node, for good.

    The nodes average their models one last time, save and leave. A run can be continued after `down`, but not after
    `stop`.
    """
    _tell("stop", "", name, key_file, as_json)


@deploy.command(name="set")
@click.argument("setting", metavar="lr=NUMBER|samples=NUMBER")
@by_name
@key_file
@as_json
def set_(setting: str, name: str, key_file: Path | None, as_json: bool) -> None:
    """Change the learning rate or the length of the run.

    lr is the peak learning rate. samples is the number of samples that the whole swarm trains on.
    """
    what, _, value = setting.partition("=")
    if not value or what not in ("lr", "samples"):
        raise SpecError(f"{setting}: expected lr=NUMBER or samples=NUMBER")
    _tell(f"set {what}", value, name, key_file, as_json)


@deploy.command()
@by_name
@as_json
@click.option(
    "--megabytes",
    default=4.0,
    show_default=True,
    type=click.FloatRange(0, 1_000),
    help="Limit on what a host sends to another, in megabytes. 0 skips the bandwidth measurement.",
)
def measure(name: str, as_json: bool, megabytes: float) -> None:
    """Measure the speed of the hosts and their connections.

    Shows which host is slow or expensive, and which connection is too slow. Works before, during and after a run.
    """
    import msgspec

    from gossip.deploy.planning.measured_table import measured_table
    from gossip.deploy.planning.verdict import verdict
    from gossip.deploy.ssh.measuring import Measuring, traffic
    from gossip.observe import strict_json, write_atomically
    from gossip.ui.console import counted

    state = _state(name)
    operations = _open(state)
    console, measuring = operations.console, Measuring(state, operations.calls)
    with state.alone():
        console.print(traffic(len(measuring.hosts), megabytes), soft_wrap=True)
        found = measuring.measure(int(1e6 * megabytes))
        found = msgspec.structs.replace(found, verdict=verdict(found))
        text = strict_json(msgspec.to_builtins(found), indent=1)
        file = state.path / MEASURED
        write_atomically(file, f"{text}\n".encode())
    console.print(measured_table(found, console))
    words = ["gossip", "plan", str(state.spec), "--measured", str(file)]
    click.echo(f"forecast with these machines\n  {shlex.join(words)}")
    if as_json:
        click.echo(strict_json(msgspec.to_builtins(found)))
    if failed := [host.host for host in found.hosts if host.error]:
        raise GossipError(f"{len(failed)} of {counted(len(found.hosts), 'host')} not measured: {', '.join(failed)}")


@deploy.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False), metavar="DIR")
@by_name
@as_json
@click.option(
    "--checkpoints",
    is_flag=True,
    help="Also fetch each node's newest checkpoint, which is a few times as large as the model.",
)
def collect(folder: Path, name: str, as_json: bool, checkpoints: bool) -> None:
    """Fetch the models and events of all nodes.

    Saves them in DIR/NODE/, and prints which model is the most accurate. Run it again to fetch only what is new.
    """
    from gossip.deploy.ssh.collecting import accuracy_of, has_gone_on, result_of
    from gossip.deploy.ssh.status_table import refuse_failures
    from gossip.observe import strict_json
    from gossip.runs.class_report import class_lines, score_to_rank
    from gossip.runs.node_result import accuracy_note
    from gossip.ui.streams import printable

    operations = _open(_state(name))
    outcome = operations.collect(folder, checkpoints)
    found = {node.name: accuracy_of(folder / node.name) for node in operations.deployment.nodes}
    accuracies = {node: accuracy for node, accuracy in found.items() if accuracy is not None}
    results = {node: result_of(folder / node) for node in accuracies}
    # A member that left early has tested only its own copy on its own samples, and often has the highest figure.
    best = max(
        results,
        key=lambda node: (
            results[node].get("accuracy_of") != "own_copy",
            not results[node].get("cut_off_from"),
            score_to_rank(results[node]),
        ),
        default=None,
    )
    if best is None:
        click.echo("no node has saved a model yet: each does when it finishes or is told to leave (down)")
    else:
        others = f", of {len(accuracies)} models" if len(accuracies) > 1 else ""
        click.echo(f"best     {best}: {accuracies[best]:.2%}{others}")
        if note := accuracy_note(results[best]):
            click.echo(f"         {note}")
        for line in class_lines(results[best]):
            click.echo(printable(line))
        if older := [node for node in accuracies if has_gone_on(folder / node)]:
            click.echo(
                f"older    {', '.join(older)}: has trained further since this model was saved; it saves "
                "the next one when it finishes, or on down"
            )
        click.echo(f"look at it with\n  gossip eval {shlex.quote(str(folder / best))}")
    if as_json:
        failed = {operations.deployment.host(label).target: str(e) for label, e in outcome.failures.items()}
        click.echo(strict_json({"folder": str(folder), "best": best, "accuracy": accuracies, "failed": failed}))
    refuse_failures(operations, outcome, "fetched from")


@deploy.command()
@by_name
@click.option(
    "--purge",
    is_flag=True,
    help="Also delete the environments, runs and models on the hosts, and the owner's key here. Run collect first.",
)
def down(name: str, purge: bool) -> None:
    """Save and stop all nodes, and give back rented machines.

    `up` continues the run. Before rented machines are given back, the runs on them are copied to this machine, where
    `collect` finds the models.
    """
    from gossip.deploy.ssh.status_table import refuse_failures

    state = _state(name)
    with state.going_down(), state.alone(PATIENCE_S):
        operations = _open(state)
        advice = (
            f"; when they are back, run down --purge again; to give up on them: rm -r {state.path}" if purge else ""
        )
        outcome = operations.take_down(purge)
        if operations.deployment.rented_at and outcome.failures and not (outcome.answers or purge):
            more = "; the rented machines are kept: run down again, or down --purge, which deletes them and the run"
            refuse_failures(operations, outcome, "saved", more, with_reasons=True)
        give_back(state, operations.deployment, operations.console)
        if purge and not outcome.failures:
            state.remove()
        refuse_failures(operations, outcome, "reached", advice)


@deploy.command()
@click.argument("system", type=click.Choice(["slurm", "pbs"], case_sensitive=False))
@click.argument("spec", type=click.Path(path_type=Path))
@click.argument("words", nargs=-1, metavar="[count=N hours=N ...]")
@data.backbone
@click.option("--data-dir", default="", metavar="DIR", help="Folder on the cluster that holds the data files.")
def script(system: str, spec: Path, words: tuple[str, ...], backbone: str, data_dir: str) -> None:
    """Print a Slurm or PBS job script that trains a swarm.

    The options are those of a line in a hostfile, such as count=16 partition=cpu cpus=4 hours=4. python= names a Python
    on the cluster that has gossip. The script contains the secret key of a new swarm, so keep it private.

    Example: gossip deploy script slurm mnist-mlp count=8 hours=4 > job.sh; sbatch job.sh
    """
    from gossip.data.sources.opening import is_own_data
    from gossip.deploy.ssh.features import features_here
    from gossip.deploy.ssh.remote.job_script import job_script
    from gossip.spec import is_known

    if not is_known(spec) and is_own_data(spec):
        raise SpecError(f"{spec}: data, but a job script needs an experiment file; gossip plan {spec} writes one")
    experiment = experiments.ready(experiments.read(spec, backbone))
    folder = features_here(experiment)  # named in the script, because a job may have another cache
    swarm = _new_swarm(system, experiment, words, data_dir or str(folder.absolute() if folder else ""))
    if folder:
        where = data_dir or "the cluster, and name the copy with --data-dir"
        click.echo(f"the jobs need the features in {folder}; unless they see that folder, copy it to {where}", err=True)
    click.echo(job_script(swarm.told(), list(swarm.nodes), output="", is_by_hand=True), nl=False)


def _new_swarm(system: str, experiment: Experiment, words: tuple[str, ...], data_dir: str) -> QueuedSwarm:
    """What the jobs are told. words: of a hostfile's line. Raises SpecError."""
    import secrets

    from gossip import spec
    from gossip.deploy.queued_swarm import JobPlace, QueuedSwarm
    from gossip.deploy.ssh.connection import shell_word
    from gossip.deploy.ssh.hostfile import LISTEN_PORT, parse_line

    if experiment.model.init:
        raise SpecError(
            f"model.init = {experiment.model.init!r}: a job script cannot carry a model file; remove "
            "model.init to start from a new model"
        )
    (host,) = parse_line([f"{system}:cluster", *words], "script")
    assert host.queue is not None
    first = host.listen if host.listen != LISTEN_PORT else secrets.choice(PORTS)
    shards = experiment.data.shards
    name = f"gossip-{secrets.token_hex(4)}"
    swarm = QueuedSwarm(
        name=name,
        queue=host.queue,
        python=shell_word(host.python or "python3"),
        secret=secrets.token_hex(32),
        nodes={number: JobPlace(port=first + number, shard=number % shards) for number in range(host.slots)},
        folder=f"runs/{name}",
        files={},
        data_dir=data_dir,
    )
    owned = experiment if experiment.owner else experiment.owned_by(swarm.owner_key.public)
    return swarm.with_files(
        {"spec.toml": owned.to_toml("recipe.toml"), "recipe.toml": spec.recipe_to_toml(owned.recipe)}
    )


def _states() -> Path:
    """Holds a state folder per deployment: $GOSSIP_DEPLOY_STATE, else .gossip-deploy in the working folder."""
    return Path(os.environ.get("GOSSIP_DEPLOY_STATE") or ".gossip-deploy")


def _state(name: str) -> StateFolder:
    from gossip.deploy.ssh.deployment import StateFolder

    return StateFolder.existing(_states(), name)


def _open(state: StateFolder, rent: Callable[..., dict[str, HostError]] | None = None) -> Operations:
    """The deployment's operations. rent: called with (state, deployment, console) to rent the machines it lacks."""
    from rich.console import Console

    from gossip.deploy.ssh.operations import Operations

    console, deployment = Console(highlight=False), state.load()
    absent = rent(state, deployment, console) if rent else look_for_rented(state, deployment)
    return Operations(state, deployment, console, absent)


def _bring_up(operations: Operations, only: tuple[str, ...] = ()) -> None:
    from gossip.deploy.ssh.status_table import refuse_failures
    from gossip.ui.console import counted

    deployment, outcome = operations.deployment, operations.bring_up(only)
    refuse_failures(
        operations, outcome, "brought up", "; fix that and run the same command again (the other nodes keep training)"
    )
    click.echo(
        f"{deployment.name} is up: {counted(len(deployment.nodes), 'node')} on "
        f"{counted(len(deployment.hosts), 'host')}\n  gossip deploy status --name {deployment.name} --watch"
    )


def _tell(command: str, value: str, name: str, key_file: Path | None, as_json: bool) -> None:
    """Send an owner's command from this machine to any node that it reaches. Raises GossipError."""
    state = _state(name)
    key_file = key_file or state.owner_key
    if not key_file.exists():
        raise SpecError(
            f"{key_file}: no such key; the experiment names its own owner: give that owner's key with --owner-key FILE"
        )
    tell_swarm(command, value, _open(state).ticket(), key_file, as_json)


def _chosen(deployment: Deployment, what: str) -> tuple[list[Host], list[str]]:
    """(hosts, names of nodes on them) that `what` selects; no names: all nodes of these hosts. Raises SpecError."""
    if not what:
        return deployment.hosts, []
    for node in deployment.nodes:
        if node.name == what:
            return [deployment.host(node.host)], [node.name]
    if hosts := [host for host in deployment.hosts if what in (host.target, host.name, host.label)]:
        return hosts, []
    nodes = ", ".join(node.name for node in deployment.nodes)
    raise SpecError(
        f"{what}: no such host or node; nodes are {nodes}, hosts {', '.join(h.name for h in deployment.hosts)}"
    )
