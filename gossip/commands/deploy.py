"""`gossip deploy` runs a swarm on cloud VMs, ssh hosts or a cluster.

Each subcommand parses its options, calls one operation from gossip.deploy, and prints the result. Those that
start nodes are in deploy_up.py and deploy_script.py.
"""

import shlex
import shutil
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.deploy_script import script
from gossip.commands.deploy_state import existing_state, name_option, open_operations, state_root
from gossip.commands.deploy_up import add, up
from gossip.commands.options import FOLDER, as_json, flag, option
from gossip.commands.output import print_json
from gossip.commands.owner import key_file, parse_setting, send_owner_command
from gossip.errors import GossipError, SpecError
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.deploy.ssh.deployment import Deployment
    from gossip.deploy.ssh.hostfile import Host

LOCK_TIMEOUT_S = 60.0  # how long `down` waits for a concurrent `up` to cancel itself
MEASUREMENTS_FILE = "measured.json"  # in the deployment's state folder


class Commands(click.Group):
    """A command group that prints errors as one line.

    The exit status is 0 on success, 1 for a failed host or an error that the user can fix, 2 for wrong usage, and 130
    for Ctrl-C.
    """

    def invoke(self, ctx: click.Context) -> Any:
        # Make Ctrl-C raise KeyboardInterrupt, so that connections are closed cleanly.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            click.echo(err=True)
            text = "interrupted; nodes and rented machines still run: `up` resumes, `down` ends them"
            status = 130
        except GossipError as error:
            text = str(error)
            status = error.exit_status
        except OSError as error:  # a local error, such as a full disk or a missing permission
            location = error.filename2 or error.filename or state_root()
            text = f"{location}: {error.strerror}; make room, or set GOSSIP_DEPLOY_STATE to another folder"
            status = 1
        click.echo(f"gossip: {printable(text)}", err=True)
        sys.exit(status)


@click.group(cls=Commands, commands=[up, add, script])
def deploy() -> None:
    """Run a swarm on cloud VMs, ssh hosts or a cluster.

    A hostfile lists the machines. To rent four VMs for at most two hours from Google Cloud, AWS or Azure, log in with
    gcloud, aws or az, and save one of these lines as the file `hosts`:

    \b
      gcp:europe-west4-a count=4 type=e2-standard-4 hours=2
      aws:eu-central-1 count=4 type=c7a.xlarge hours=2
      azure:westeurope count=4 type=Standard_D4as_v5 hours=2

    Then train, and fetch the models:

    \b
      gossip deploy up mnist-mlp --hosts hosts   # asks before it rents
      gossip deploy status --watch               # saves the results at the end
      gossip deploy collect results              # fetches the models
      gossip deploy down                         # deletes the machines

    A line can also name a machine that you reach with ssh, as USER@HOST, or a Slurm or PBS cluster. See
    deploy/README.md in the repository.
    """


@deploy.command()
@name_option
@as_json
@flag("--watch", "Update the table until no node runs or waits in a queue; then save the files of rented machines.")
def status(name: str, watch: bool) -> None:
    """Show the state of all hosts and nodes."""
    from gossip.commands.renting import save_machines
    from gossip.deploy.rented.disk_costs import stopped_lines
    from gossip.deploy.rented.fleet import refresh_machines
    from gossip.deploy.ssh.status_table import status_json, status_table, watch_status

    operations = open_operations(existing_state(name))
    console = operations.console
    outcome = watch_status(operations, lambda: refresh_machines(operations)) if watch else operations.status()
    console.print(status_table(operations, outcome, console))
    for line in stopped_lines(operations.deployment, operations.absent):
        click.echo(line)
    try:
        if watch:
            operations.raise_failures(save_machines(operations), "saved", "; run gossip deploy collect")
    finally:
        print_json(status_json(operations, outcome))
    if watch:
        is_saved = operations.state.is_saved
        outcome.failures = {label: error for label, error in outcome.failures.items() if not is_saved(label)}
    operations.raise_failures(outcome, "asked", with_reasons=True)


@deploy.command()
@click.argument("what", required=False, default="", metavar="[HOST|NODE]")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines, until Ctrl-C.")
@click.option("-n", "--lines", default=20, show_default=True, type=click.IntRange(0, 10_000), help="Lines per node.")
@name_option
def logs(what: str, follow: bool, lines: int, name: str) -> None:
    """Print the logs of all nodes, one host or one node."""
    operations = open_operations(existing_state(name))
    hosts, nodes = _select_nodes(operations.deployment, what)
    width = max((len(node.name) for node in operations.deployment.nodes), default=2)

    def show(message: dict[str, str], read: object) -> None:
        click.echo(f"{message['node']:>{width}} | {printable(message['line'])}")

    request = {"nodes": nodes, "lines": lines, "follow": follow}
    outcome = operations.on_hosts(hosts, lambda host: operations.call(host, "logs", request, on_data=show))
    operations.raise_failures(outcome, "read", with_reasons=True)


@deploy.command()
@name_option
@key_file
@as_json
def pause(name: str, key_file: Path | None) -> None:
    """Pause training on every node.

    Paused nodes still respond to their peers and let new nodes join.
    """
    _send_command("pause", "", name, key_file)


@deploy.command()
@name_option
@key_file
@as_json
def resume(name: str, key_file: Path | None) -> None:
    """Resume training on every node."""
    _send_command("resume", "", name, key_file)


@deploy.command()
@name_option
@key_file
@as_json
def stop(name: str, key_file: Path | None) -> None:
    """End the run on every node permanently.

    The nodes average their models one last time, save and leave. A run can be continued after `down`, but not after
    `stop`.
    """
    _send_command("stop", "", name, key_file)


@deploy.command(name="set")
@click.argument("setting", metavar="lr=RATE|steps=N|samples=N")
@name_option
@key_file
@as_json
def set_(setting: str, name: str, key_file: Path | None) -> None:
    """Change the learning rate or the length of the run.

    lr is the peak of the learning rate. A program's rates are all multiplied by one factor, so its schedule and its
    parameter groups stay. steps is the length of a program's run, in steps of one machine. samples is that of the
    built-in trainer, summed over the swarm; for a program it means the same as steps.
    """
    _send_command(*parse_setting(setting), name, key_file)


@deploy.command()
@name_option
@as_json
@option(
    "--megabytes",
    "Limit on what a host sends to another, in megabytes. 0 skips the bandwidth measurement.",
    default=4.0,
    type=click.FloatRange(0, 1_000),
)
def measure(name: str, megabytes: float) -> None:
    """Measure the speed of the hosts and their connections.

    Shows which host is slow or expensive, and which connection is too slow. Works before, during and after a run.
    """
    import msgspec

    from gossip.deploy.planning.measured_table import measured_table
    from gossip.deploy.planning.verdict import verdict
    from gossip.deploy.ssh.measuring import HostMeasurer, traffic_warning
    from gossip.ui.formats import format_count
    from gossip.util.atomic_files import write_atomically
    from gossip.util.strict_json import strict_json

    state = existing_state(name)
    operations = open_operations(state)
    if operations.deployment.program is not None:
        raise SpecError("measure times the built-in trainer; for your program's speed, see gossip deploy status")
    console = operations.console
    measuring = HostMeasurer(operations)
    with state.exclusive_lock():
        console.print(traffic_warning(len(measuring.hosts), megabytes), soft_wrap=True)
        measurements = measuring.measure(int(1e6 * megabytes))
        measurements = msgspec.structs.replace(measurements, verdict=verdict(measurements))
        text = strict_json(msgspec.to_builtins(measurements), indent=1)
        file = state.path / MEASUREMENTS_FILE
        write_atomically(file, f"{text}\n".encode())
    console.print(measured_table(measurements, console))
    plan_command = ["gossip", "plan", str(state.spec), "--measured", str(file)]
    click.echo(f"forecast with these machines\n  {shlex.join(plan_command)}")
    print_json(msgspec.to_builtins(measurements))
    if failed := [host.host for host in measurements.hosts if host.error]:
        raise GossipError(
            f"{len(failed)} of {format_count(len(measurements.hosts), 'host')} not measured: {', '.join(failed)}"
        )


@deploy.command()
@click.argument("folder", type=FOLDER, metavar="DIR")
@name_option
@as_json
@flag("--checkpoints", "With the built-in trainer, also fetch each node's newest checkpoint: a few models in size.")
def collect(folder: Path, name: str, checkpoints: bool) -> None:
    """Fetch the models and events of all nodes.

    Saves them in DIR/NODE/, and prints which model is the most accurate. Run it again to fetch only what is new. For
    your own program, it fetches the final weights and the files that the program has written in its folder; equal ones
    only once.

    A rented machine that has stopped with unsaved files is started, saved, and stopped again.
    """
    from gossip.builtin.runs.class_report import class_lines, score_to_rank
    from gossip.deploy.rented.disk_costs import stopped_lines
    from gossip.deploy.rented.waking import hosts_to_wake, save_stopped
    from gossip.deploy.ssh.collecting import fetched_result, has_restarted
    from gossip.deploy.ssh.common_model import CommonModel
    from gossip.deploy.ssh.program_results import RUN_FOLDER
    from gossip.node.history import accuracy_note

    operations = open_operations(existing_state(name))
    unsaved = {}
    if hosts_to_wake(operations, operations.absent):
        with operations.state.exclusive_lock():
            unsaved = save_stopped(operations, hosts_to_wake(operations, operations.absent))
    for line in stopped_lines(operations.deployment, operations.absent):
        click.echo(line)
    operations.absent |= unsaved
    outcome = operations.collect(folder, checkpoints)
    outcome.failures |= unsaved  # an older backup may have answered in their place
    failed = {operations.deployment.host(label).target: str(error) for label, error in outcome.failures.items()}
    run = RUN_FOLDER if operations.deployment.program else ""
    common = CommonModel.in_folders({node.name: folder / node.name / run for node in operations.deployment.nodes})
    report = {"folder": str(folder), "common_model": common.holders, "own_model": common.missed, "failed": failed}
    if operations.deployment.program is not None:
        print_json(report | {"best": None, "accuracy": {}})
        operations.raise_failures(outcome, "fetched from")
        return
    all_results = {node.name: fetched_result(folder / node.name) for node in operations.deployment.nodes}
    results = {node: result for node, result in all_results.items() if result.get("accuracy") is not None}
    accuracies = {node: result["accuracy"] for node, result in results.items()}
    for line in common.lines(folder) if common.missed else ():
        click.echo(printable(line))
    # Prefer the common model, then nodes whose accuracy was measured on all members' data and that stayed connected. A
    # node that left early was tested only on its own samples ("own_copy"), which often inflates its accuracy.
    best = max(
        results,
        key=lambda node: (
            node in common.holders,
            results[node].get("accuracy_of") != "own_copy",
            not results[node].get("cut_off_from"),
            score_to_rank(results[node]),
        ),
        default=None,
    )
    if best is None:
        click.echo("no node has saved a model yet: a node saves when it finishes, or on gossip deploy down")
    else:
        count_note = f", of {len(accuracies)} models" if len(accuracies) > 1 else ""
        click.echo(f"best     {best}: {accuracies[best]:.2%}{count_note}")
        if note := accuracy_note(results[best]):
            click.echo(f"         {note}")
        for line in class_lines(results[best]):
            click.echo(printable(line))
        if outdated_nodes := [node for node in accuracies if has_restarted(folder / node)]:
            click.echo(
                f"older    {', '.join(outdated_nodes)}: has trained further since this model was saved; it saves "
                "the next model when it finishes, or on gossip deploy down"
            )
        click.echo(f"look at it with\n  gossip eval {shlex.quote(str(folder / best))}")
    print_json(report | {"best": best, "accuracy": accuracies})
    operations.raise_failures(outcome, "fetched from")


@deploy.command()
@name_option
@flag(
    "--purge",
    "Also delete the environments, runs and models on the hosts, rented machines that are not saved, and the owner's "
    "key here. Run collect first.",
)
def down(name: str, purge: bool) -> None:
    """Save and stop all nodes, and delete rented machines.

    `up` continues the run. Before rented machines are deleted, the runs on them are copied to this machine, where
    `collect` finds the models. A machine that cannot be saved is kept.
    """
    from gossip.commands.renting import print_backups, release_machines
    from gossip.deploy.rented.waking import hosts_to_wake, save_stopped

    state = existing_state(name)
    with state.going_down(), state.exclusive_lock(LOCK_TIMEOUT_S):
        operations = open_operations(state)
        advice = (
            f"; when they are back, run gossip deploy down --purge again; to give up on them: rm -r {state.path}"
            if purge
            else ""
        )
        outcome = operations.take_down(purge)
        kept = []
        if not purge:
            outcome.failures |= save_stopped(operations, hosts_to_wake(operations, operations.absent))
            kept = [host for host in operations.deployment.hosts if host.rental and host.label in outcome.failures]
            print_backups(operations)
        release_machines(operations, kept)
        if kept:
            retry_advice = (
                "\nthe rented machines are kept until they are saved: run gossip deploy down again. To give up on "
                "them, collect the others' files, and run down --purge"
            )
            operations.raise_failures(outcome, "saved", retry_advice, with_reasons=True)
        if purge and not outcome.failures:
            shutil.rmtree(state.path, ignore_errors=True)
        operations.raise_failures(outcome, "reached", advice)


def _send_command(command: str, value: str, name: str, key_file: Path | None) -> None:
    """Send an owner's command from this machine to any node that it reaches. Raises GossipError."""
    state = existing_state(name)
    key_file = key_file or state.owner_key
    if not key_file.exists():
        raise SpecError(
            f"{key_file}: no such key; the experiment names its own owner: give that owner's key with --owner-key FILE"
        )
    send_owner_command(command, value, open_operations(state).ticket(), key_file)


def _select_nodes(deployment: Deployment, target: str) -> tuple[list[Host], list[str]]:
    """Return the hosts and node names that `target` selects. No names means all nodes. Raises SpecError."""
    if not target:
        return deployment.hosts, []
    for node in deployment.nodes:
        if node.name == target:
            return [deployment.host(node.host)], [node.name]
    if hosts := [host for host in deployment.hosts if target in (host.target, host.name, host.label)]:
        return hosts, []
    nodes = ", ".join(node.name for node in deployment.nodes)
    raise SpecError(
        f"{target}: no such host or node; nodes are {nodes}, hosts {', '.join(h.name for h in deployment.hosts)}"
    )
