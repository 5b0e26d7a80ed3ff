"""The owner's commands to a running swarm: `gossip pause`, `resume`, `stop`, `set`, `ban`; and `gossip owner-key`."""

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.background import STOP_TIMEOUT_S, stop_local_node
from gossip.commands.options import PATH, as_json, flag, option
from gossip.commands.output import print_json
from gossip.errors import SpecError
from gossip.platforms import shell
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.node.find_swarm import FoundSwarm

NEW_TICKET_NOTICE = (
    "Earlier tickets are no longer valid. To let others join, give them this one, which is valid for a day:"
)
where = option(
    "--run RUN|HOST:PORT|TICKET",
    "Swarm to control: a run's folder, a ticket, or a member's address. An address needs a run of that swarm in runs/.",
    name="where",
    required=True,
)
key_file = option(
    "--owner-key",
    "File with the owner's key.  [default: owner.key of the run or deployment]",
    name="key_file",
    type=PATH,
)


@click.command()
@where
@key_file
@as_json
def pause(where: str, key_file: Path | None) -> None:
    """Pause training on every node.

    Paused nodes still respond to their peers and let new nodes join.
    """
    send_owner_command("pause", "", where, key_file)


@click.command()
@where
@key_file
@as_json
def resume(where: str, key_file: Path | None) -> None:
    """Resume training on every node."""
    send_owner_command("resume", "", where, key_file)


@click.command()
@click.argument("here", default="", metavar="[RUN]")
@option("--run RUN|HOST:PORT|TICKET", "End the run of this swarm, on every node.", name="where")
@flag("--yes", "With --run: do not ask for confirmation.")
@key_file
@flag("--kill", "Kill the node if it has not stopped after --patience.")
@option("--patience SECONDS", "How long to wait for the node to stop.", name="patience_s", default=STOP_TIMEOUT_S)
@as_json
def stop(here: str, where: str | None, yes: bool, key_file: Path | None, kill: bool, patience_s: float) -> None:
    """Stop a node on this machine, or end the whole run.

    `gossip stop RUN` stops this machine's node of a run. It saves and leaves the swarm, and can resume later; the
    others continue. Without RUN, it stops the only node that runs in runs/.

    `gossip stop --run RUN` ends the run on every node permanently. Only the owner can do this. The nodes average their
    models one last time, save and leave.

    Example: gossip stop runs/mnist-mlp
    """
    # `here` is the RUN argument (this machine's node), and `where` is the value of --run (the whole swarm).
    if where is None:
        stop_local_node(here, patience_s, kill)
    elif here:
        raise click.UsageError(
            "expected either RUN, to stop this machine's node, or --run, to end the run on the whole swarm"
        )
    else:
        send_owner_command("stop", "", where, key_file, confirm=not yes and can_prompt_user())


@click.command(name="set")
@click.argument("setting", metavar="lr=RATE|steps=N|samples=N")
@where
@key_file
@as_json
def set_(setting: str, where: str, key_file: Path | None) -> None:
    """Change the learning rate or the length of the run.

    lr is the peak of the learning rate. A program's rates are all multiplied by one factor, so its schedule and its
    parameter groups stay. steps is the length of a program's run, in steps of one machine. samples is that of the
    built-in trainer, summed over the swarm; for a program it means the same as steps.

    Example: gossip set lr=0.01 --run runs/mnist-mlp
    """
    send_owner_command(*parse_setting(setting), where, key_file)


def parse_setting(setting: str) -> tuple[str, str]:
    """Convert "lr=0.01" to an owner command and its value. Raises SpecError for an unknown setting."""
    name, equals, value = setting.partition("=")
    if not equals or name not in ("lr", "steps", "samples"):
        raise SpecError(f"{setting}: expected lr=NUMBER, steps=NUMBER or samples=NUMBER")
    return f"set {name}", value


@click.command()
@click.argument("where", metavar="RUN|HOST:PORT|TICKET")
@click.argument("member", metavar="NAME|KEY")
@key_file
@as_json
def ban(where: str, member: str, key_file: Path | None) -> None:
    """Permanently remove a member from a running swarm.

    NAME or KEY identifies the member, as shown by `gossip status` under "node" or "name". The member's node stops, and
    no other member connects to it again, even after a restart. This cannot be undone.

    Members choose their names themselves. If a name could mean several members, nobody is banned: give the key.

    The swarm also gets a new secret key, which invalidates earlier tickets and the banned node's credentials. All other
    members continue, and members that are currently offline can return. To let new members join, give them the ticket
    that this command prints.

    If the person runs several nodes, ban each one: nodes that joined before the ban remain members.

    Example: gossip ban runs/mnist-mlp 3f9a01c2
    """
    send_owner_command("ban", "", where, key_file, member=member)


@click.command(name="owner-key")
@click.argument("file", type=PATH)
def owner_key(file: Path) -> None:
    """Create an owner's key.

    Saves the key in FILE, and prints the line that makes it the owner's key in an experiment file.
    """
    from gossip.swarm.identity.owner import OwnerKey

    key = OwnerKey.new()
    key.save(file)
    click.echo(f'owner = "{key.public}"')


def send_owner_command(
    name: str,
    value: str,
    where: str,
    key_file: Path | None,
    *,
    confirm: bool = False,
    member: str = "",
    description: str = "",
) -> None:
    """Sign an owner command, send it to the swarm, and print which members have confirmed it.

    Args:
        name: The command, such as "pause" or "set lr".
        value: Its argument, or "".
        where: The swarm: a run's folder, a member's address or a ticket.
        key_file: The owner's key. None uses the run's own.
        confirm: Ask the user first whether to end the run on every node.
        member: The name or key of a member to ban. Its full key replaces `value`.
        description: The text to print instead of the command.

    Raises:
        GossipError: If the command is invalid or cannot be sent.
        click.Abort: If the user declines.
    """
    from gossip.node.find_swarm import find_swarm
    from gossip.node.owner_client import check_command, connect_client, find_owner_key, key_to_ban, send_owner_command
    from gossip.node.status import read_node_names

    if not member:
        check_command(name, value)
    swarm = find_swarm(where)
    key = find_owner_key(swarm, key_file)
    if swarm.permit is None:  # the credentials for connecting to the members
        raise SpecError(f"{where}: no swarm.json there, so nobody can be reached; give a ticket: --run TICKET")
    if confirm:
        _ask_whether_to_end(swarm)
    started_at = time.perf_counter()
    with connect_client(swarm) as client:
        names = read_node_names(swarm.run)
        if member:
            value = key_to_ban(client, swarm, member, names)
        delivery = send_owner_command(client, key, name, value, run=swarm.run)
    result: dict[str, Any] = {
        "command": name,
        "value": value,
        "sequence": delivery.sequence,
        "members": delivery.members,
        "missing": [peer.update.key.hex() for peer in delivery.missing],
        "seconds": round(time.perf_counter() - started_at, 2),
    }
    unconfirmed = [names.get(member_key[:8], member_key[:8]) for member_key in result["missing"]]
    click.echo(_delivery_summary(description or f"{name} {member or value}".strip(), result, unconfirmed))
    if delivery.note:
        click.echo(delivery.note)
    if member:
        click.echo(NEW_TICKET_NOTICE)
        click.echo(
            swarm.join_command(delivery.ticket)
            if delivery.ticket
            else "run gossip ticket RUN on a machine that runs a node"
        )
        result["ticket"] = delivery.ticket
    print_json(result)


def can_prompt_user() -> bool:
    """Return whether the user can be prompted. Only stdin and stderr matter, so stdout may be piped."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def _ask_whether_to_end(swarm: FoundSwarm) -> None:
    """Ask whether to end the run on every node. Raises click.Abort unless the answer is yes.

    `gossip stop RUN` and `gossip stop --run RUN` look alike, and only `gossip stop RUN` can be undone.
    """

    from gossip.node.pidfile import running_pid

    if swarm.run is not None and running_pid(swarm.run.path):
        click.echo(f"to stop only the node on this machine: gossip stop {shell.quote(swarm.run.path)}", err=True)
    click.confirm("End the run on every node of the swarm, for good?", abort=True, err=True)


def _delivery_summary(description: str, result: dict[str, Any], unconfirmed: list[str]) -> str:
    """Return the line that reports how many members have received a command."""
    from gossip.ui.formats import format_count

    members_text = format_count(result["members"], "living member")
    if not result["members"]:
        return f"{description}: every member that is still alive has received it, after {result['seconds']} s"
    if not unconfirmed:
        return f"{description}: known to all {members_text}, after {result['seconds']} s"
    return printable(
        f"{description}: {members_text}; no confirmation yet from {', '.join(unconfirmed)}. "
        "The others pass it on to those that are alive; check with: gossip status"
    )
