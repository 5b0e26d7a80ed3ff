"""The command `gossip run`."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from gossip.commands import options
from gossip.commands.options import bytes_per_s, checked_by, flag, option, text_option
from gossip.errors import RunIsFinishedError
from gossip.platforms import shell

if TYPE_CHECKING:
    from gossip.loop.launch.environment import Launch

NODES_MAX = 64  # each is a whole copy of the program


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("command", metavar="-- COMMAND ...", nargs=-1, required=True, type=click.UNPROCESSED)
@option(
    "--nodes K",
    "Start K members on this machine, with a GPU each if there are enough. They listen on loopback, unless another "
    "option names a way to other machines.",
    type=click.IntRange(1, NODES_MAX),
)
@text_option(
    "--name NAME",
    "Name of the run and of its folder. With --secret, each name is a run of its own.  [default: the library's]",
)
@options.join
@options.secret
@options.listen
@options.advertise
@options.open_port
@options.meet
@text_option("--upload RATE", 'Upload limit, such as "1 mbit/s".  [default: none]', read=checked_by(bytes_per_s))
@options.run_dir
@option(
    "--own-data FOLDER",
    "No other member has these data, so they are not divided. The program gets the path as GOSSIP_OWN_DATA.",
    type=click.Path(exists=True, path_type=Path),
)
@option(
    "--steps N",
    "The optimizer steps of a loop with Accelerate, if gossip cannot read them from the program.",
    type=click.IntRange(min=1),
)
@flag("--fresh", "Begin a new run, although the same command has left an unfinished one. Its model is kept.")
@flag("--stay", "If the run of --secret is over, wait to be stopped. For containers that are restarted when they end.")
def run(
    command: tuple[str, ...],
    nodes: int | None,
    name: str,
    ticket: str,
    secret_file: Path | None,
    listen: str | None,
    advertise: str,
    open_port: bool | None,
    meet: tuple[str, ...],
    upload: str,
    run_dir: Path | None,
    own_data: Path | None,
    steps: int | None,
    fresh: bool,
    stay: bool,
) -> None:
    """Run your own training program as a member of a swarm.

    The trainers of Hugging Face, Lightning, Keras and ultralytics join without an edit, and so do loops with
    Accelerate. The first member prints the command for the others. After a stop or a crash, the same command continues.

    \b
      gossip run --nodes 2 -- python train.py
      gossip run -- python train.py
      gossip run --join TICKET -- python train.py
    """
    from gossip.commands.programs.starting import start_program
    from gossip.loop.launch.environment import Launch

    ticket = options.read_ticket(ticket)
    given = Launch(
        run=shell.join(command),
        run_name=name,
        join=ticket,
        secret_file=str(secret_file.absolute()) if secret_file else "",
        listen=listen or "",
        advertise=advertise,
        meet=",".join(meet),
        open_port="" if open_port is None else str(int(open_port)),
        upload=upload,
        run_dir=str(run_dir.absolute()) if run_dir else "",
        own_data=str(own_data.absolute()) if own_data else "",
        steps=str(steps or ""),
        fresh="1" if fresh else "",
    )
    launch = Launch.read({**os.environ, **given.variables()})
    # Mistakes are reported before the program loads its model and data.
    if launch.secret_file:
        _check_secret(launch, stay)
    elif stay:
        raise click.UsageError("--stay goes with --secret FILE, which tells a restart from a new run")
    elif launch.join:
        from gossip.swarm.net.tickets import parse_ticket

        parse_ticket(launch.join)
    if launch.join and not ticket:
        click.echo("gossip: joining the swarm that GOSSIP_JOIN names; unset it to start a new one", err=True)
    if nodes is not None:
        raise SystemExit(_run_members(command, launch, nodes))
    _check_machine(launch)
    start_program(command, launch)


def _run_members(command: tuple[str, ...], launch: Launch, count: int) -> int:
    from gossip.commands.programs.local_launcher import LocalLauncher, with_local_defaults
    from gossip.commands.programs.starting import find_command

    if launch.own_data:
        raise click.UsageError("--own-data is one member's data, but all of --nodes would have them; leave one out")
    if launch.listen == "none":
        raise click.UsageError("--listen none: the members of --nodes must reach each other; leave it out")
    find_command(command[0])
    _check_machine(launch := with_local_defaults(launch))
    return LocalLauncher(command, launch, count).run()


def _run_dir(launch: Launch) -> Path | None:
    return Path(launch.run_dir) if launch.run_dir else None


def _check_machine(launch: Launch) -> None:
    from gossip.node.early_checks import check_machine

    check_machine(launch.listen, _run_dir(launch), joins=bool(launch.join), fresh=launch.fresh == "1")


def _check_secret(launch: Launch, stay: bool) -> None:
    """Raise GossipError if the secret or the address is invalid, or the run is over. With `stay`, wait in that case."""
    from gossip.builtin.live.stop_signals import wait_to_be_stopped
    from gossip.node.options import NodeOptions
    from gossip.node.secret_options import with_secret

    fresh = launch.fresh == "1"
    node = NodeOptions(ticket=launch.join, run_dir=_run_dir(launch), run_name=launch.run_name, fresh=fresh)
    try:
        with_secret(node, Path(launch.secret_file))
    except RunIsFinishedError as error:
        if not stay:
            raise
        click.echo(str(error))
        wait_to_be_stopped()
