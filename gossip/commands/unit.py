"""`gossip unit`: makes a systemd user unit that keeps a node running."""

import contextlib
import shlex
import sys
from pathlib import Path

import click

from gossip.commands.background import STOP_TIMEOUT_S, stop_local_node
from gossip.commands.options import flag, join, meet, open_port, text_option
from gossip.errors import SpecError


@click.command()
@click.argument("what", default="", metavar="[SPEC|RUN]")
@join
@text_option("--run-dir", "Folder for the run, if SPEC or a ticket starts a new one.")
@text_option("--listen", "Address on which the new node accepts connections, now and after restarts.")
@open_port
@meet
@flag("--install", "Write the unit to ~/.config/systemd/user instead of printing it.", name="should_install")
def unit(
    what: str,
    ticket: str,
    run_dir: str,
    listen: str,
    open_port: bool | None,
    meet: tuple[str, ...],
    should_install: bool,
) -> None:
    """Print a systemd user unit that keeps a node running.

    The unit restarts the node of RUN after crashes and reboots.

    With SPEC or a ticket instead of RUN, a new node is started once, to create its run folder, and stopped again. The
    unit resumes from that folder, so it needs no ticket.

    Example: gossip unit --join TICKET --install
    """
    from gossip.deploy.background import start_detached
    from gossip.deploy.systemd import install, install_warnings, require_linux, unit_name, unit_text
    from gossip.node.folder import RunFolder
    from gossip.node.pidfile import running_pid

    if should_install:
        require_linux("use gossip node --detach, which lasts until the next reboot")
    if ticket == "-":
        ticket = sys.stdin.read(8192).strip()
    if ticket or what.endswith(".toml"):
        node_args = [what] if what else []
        node_args += ["--run-dir", run_dir] if run_dir else []
        node_args += ["--listen", listen] if listen else []
        node_args += [word for point in meet for word in ("--meet", point)]
        if open_port is not None:
            node_args.append("--open-port" if open_port else "--no-open-port")
        node = start_detached(node_args, ticket)
        for notice in node.notices:
            click.echo(notice, err=True)
        run = RunFolder(node.run)
        unit_text(run)  # validate now, so that an error does not leave the node stopped
        with contextlib.redirect_stdout(sys.stderr):  # standard output is for the unit alone
            stop_local_node(str(run.path), STOP_TIMEOUT_S, kill=False)
    else:
        if not what:
            raise SpecError("expected a run's folder, an experiment file, or --join TICKET")
        if meet or open_port is not None:
            raise SpecError(
                "--meet and --open-port go with SPEC or --join. An existing run reuses the values of its last start; "
                f"to change them, give them once to gossip node --run-dir {shlex.quote(what)}"
            )
        run = RunFolder.open(Path(what))
    if not should_install:
        click.echo(unit_text(run).encode(), nl=False)  # systemd reads UTF-8, whatever the terminal's encoding
        return
    name = unit_name(run)
    click.echo(f"wrote  {install(name, unit_text(run))}")
    if running_pid(run.path):
        click.echo(f"first  gossip stop {shlex.quote(str(run.path))}    (a node runs there now)")
    click.echo(f"start  systemctl --user daemon-reload && systemctl --user enable --now {name}")
    click.echo("keep   loginctl enable-linger    (otherwise the node stops when you log out)")
    click.echo(f"watch  journalctl --user -fu {name}\nstop   systemctl --user disable --now {name}")
    for line in install_warnings():
        click.echo(line, err=True)
