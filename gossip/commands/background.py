"""Starts a training node in the background (`gossip node --detach`), and stops a local node (`gossip stop`)."""

from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from gossip.commands.output import print_json
from gossip.errors import GossipError
from gossip.node.history import COMPLETED
from gossip.platforms import shell
from gossip.platforms.pipes import from_parent

if TYPE_CHECKING:
    from gossip.deploy.background import DetachedConsole

STOP_TIMEOUT_S = 60.0  # default of --patience: how long a node may take to leave and save
UNFORWARDED_PARAMETERS = ("detach", "detached", "follow", "ticket")  # parameters that --detach handles itself


def rebuild_arguments(context: click.Context, without: tuple[str, ...] = ()) -> list[str]:
    """Rebuild the current command's arguments for a new node, except for UNFORWARDED_PARAMETERS and `without`."""
    argv = []
    for parameter in context.command.params:
        value = context.params.get(parameter.name or "")
        # Compared with `is`, because 0 == False and --shard 0 is valid.
        is_given = value not in (None, "") and value is not False
        is_given |= parameter.name in cleared_parameters(context)
        if value is False and parameter.secondary_opts:  # an on/off flag that is off, such as --no-open-port
            argv.append(parameter.secondary_opts[0])
        if parameter.name in (*UNFORWARDED_PARAMETERS, *without) or not is_given:
            continue
        for item in value if isinstance(value, tuple) else (value,):
            if isinstance(parameter, click.Option):
                argv.append(parameter.opts[0])
            if item is not True:
                argv.append(str(item))
    return argv


def cleared_parameters(context: click.Context) -> tuple[str, ...]:
    """Return the names of the parameters that were explicitly set to ""."""
    empty = (name for name, value in context.params.items() if value == "")
    return tuple(name for name in empty if context.get_parameter_source(name) == ParameterSource.COMMANDLINE)


def command_for_new_run(context: click.Context) -> str:
    """Return this `gossip node` command rewritten to start a fresh run, or "" if it only resumes one."""
    if context.params["ticket"]:
        argv = ["--join", context.params["ticket"] if context.params["secret_file"] else "TICKET"]
        argv += rebuild_arguments(context, ("run_dir", "fresh"))
    elif context.params["spec"]:
        argv = rebuild_arguments(context, ("run_dir", "fresh", "same_as"))
    else:
        return ""
    return shell.join(["gossip", "node", *argv, "--fresh"])


def console(report_fd: int) -> DetachedConsole:
    from gossip.deploy.background import DetachedConsole

    return DetachedConsole(from_parent(report_fd))


def start(argv: list[str], ticket: str) -> None:
    """Start a node in the background, and print how to watch and stop it. Raises GossipError with the node's error."""
    from gossip.deploy.background import LOG_NAME, start_detached

    node = start_detached(argv, ticket)
    run = shell.quote(_display_path(node.run))
    state = "" if node.began else ", still getting the swarm's state"
    click.echo(f"run    {run}  (pid {node.pid}{state})")
    click.echo(f"watch  gossip status {run}\n       {shell.show_log(Path(_display_path(node.run), LOG_NAME))}")
    click.echo(f"stop   gossip stop {run}")
    if node.ticket:
        click.echo(f"join   on another machine:\ngossip node --join {node.ticket}")
    for notice in node.notices:
        click.echo(notice)
    print_json({"run": str(node.run), "pid": node.pid, "ticket": node.ticket, "began": node.began})


def stop_local_node(target: str, timeout_s: float, kill: bool) -> None:
    """Stop a node on this machine, and print how it ended.

    Args:
        target: Identifies the node, in any form that `find_running_node` accepts.
        timeout_s: How long to wait for it to save and leave.
        kill: Whether to kill it after the timeout.

    Raises:
        GossipError: If the node cannot be stopped, or exits without saving.
    """
    from gossip.deploy.background import LOG_NAME, find_running_node, stop_node
    from gossip.node.history import accuracy_note, has_model

    run = find_running_node(target)
    run_path = shell.quote(_display_path(run.path))
    outcome = stop_node(run, timeout_s, kill, lambda pid: click.echo(f"{run_path}: asked process {pid} to leave"))
    result = outcome["result"] or {}
    if outcome["killed"]:
        click.echo(f"{run_path}: killed; its last checkpoint is kept")
    elif "steps" in result:  # "looked_at" is the number of evaluated samples
        accuracy = f", accuracy {result['accuracy']:.2%}" if has_model(result) and result.get("looked_at") else ""
        if accuracy and (note := accuracy_note(result)):
            accuracy += f" ({note})"
        click.echo(f"{run_path}: the node left the swarm at step {result['steps']:,}{accuracy}; everything is saved")
    else:
        click.echo(f"{run_path}: the node ended without saving a result; see the end of {run_path}/{LOG_NAME}")
    if result.get("outcome") not in COMPLETED:
        is_program = run.description().is_program
        click.echo(
            "to resume, " + ("start the program again" if is_program else f"run\n  gossip node --run-dir {run_path}")
        )
    print_json(outcome)
    if not result and not outcome["killed"]:
        raise GossipError("what the node had learnt since its last checkpoint is lost")


def _display_path(path: Path) -> str:
    """Return the path relative to the working folder if it is inside it, and otherwise unchanged."""
    absolute = path.absolute()
    return str(absolute.relative_to(Path.cwd())) if absolute.is_relative_to(Path.cwd()) else str(path)
