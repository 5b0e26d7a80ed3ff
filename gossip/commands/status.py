"""`gossip status` shows the state of the whole swarm, as known to the first member that answers."""

import contextlib
import os
from typing import TYPE_CHECKING

import click

from gossip.commands.deploy import status as deployment_status
from gossip.commands.deploy_state import state_root
from gossip.commands.options import flag, json_flag
from gossip.commands.output import print_json, wants_json
from gossip.errors import GossipError, NetworkError

if TYPE_CHECKING:
    from gossip.node.find_swarm import FoundSwarm
    from gossip.swarm.net.client import SwarmClient

WATCH_EVERY_S = 2.0  # the refresh interval of --watch
QUICK_TIMEOUT_S = 1.0  # for a member's welcome, which takes about five round trips


@click.command()
@click.argument("where", default="", metavar="[RUN|HOST:PORT|TICKET]")
@json_flag("Print one JSON object instead of a table; with --watch, one per update.")
@flag("--watch", f"Update every {WATCH_EVERY_S:g} s, until the run is over.")
def status(where: str, watch: bool) -> None:
    """Show the state of a swarm and its nodes.

    Asks any member that answers. If none does, shows the last state in the run's folder on this machine. RUN may also
    be a folder of `gossip deploy collect`.

    "name" is what a member calls itself: its host's name, unless it has chosen another. Nobody verifies it.

    Without an argument, shows the newest run in runs/, or else the newest deployment of this folder. HOST:PORT works
    only if runs/ holds a run of the same swarm, which provides the credentials.
    """
    from rich.console import Console
    from rich.live import Live

    from gossip.node.find_swarm import RUNS, find_swarm
    from gossip.node.record import Record
    from gossip.node.status import collected_status_report, current_report, is_over, read_node_names
    from gossip.ui.status_table import StatusTable

    where = "" if os.path.normpath(where) == str(RUNS) else where
    if not where and (deployment := _newest_deployment()):
        if not (wants_json() or any(RUNS.glob("*/run.json"))):  # a deployment's JSON has other keys
            click.get_current_context().invoke(deployment_status, name=deployment, watch=watch)
            return
        click.echo(f"this folder has a deployment: gossip deploy status --name {deployment}", err=True)
    console = Console(highlight=False)
    if os.path.isdir(where) and not os.path.exists(f"{where}/run.json"):  # noqa: PTH110, PTH112, as Path may raise
        report = collected_status_report(Record.open(where))
        if not wants_json():
            console.print(StatusTable(report), crop=False)
        print_json(report)
        return
    swarm = find_swarm(where)
    client, error_text = _connect(swarm, is_patient=watch)
    live = None
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        if client is not None:
            stack.enter_context(client)
            if watch and console.is_interactive and not wants_json():
                live = stack.enter_context(Live(console=console, auto_refresh=False))
        while True:
            report = current_report(client, swarm.run, read_node_names(swarm.run) if client is not None else {})
            if wants_json():
                print_json(report)
            elif live is not None:
                live.update(StatusTable(report, "Ctrl-C ends this view; the swarm goes on"), refresh=True)
            else:
                console.print(StatusTable(report, error_text), crop=False)
            if client is None or not watch or is_over(report):
                return
            client.listen(WATCH_EVERY_S)
            # Reconnect: when a member is banned, the others disconnect all observers such as this client.
            if not client.is_linked:
                with contextlib.suppress(GossipError):
                    client = stack.enter_context(_connect(swarm.reloaded(), is_patient=True)[0] or client)


def _newest_deployment() -> str:
    files = sorted(state_root().glob("*/state.json"), key=lambda file: file.stat().st_mtime)
    return files[-1].parent.name if files else ""


def _connect(swarm: FoundSwarm, is_patient: bool) -> tuple[SwarmClient | None, str]:
    """Connect to any member of the swarm. Unless `is_patient`, a folder whose nodes have stopped is shown soon.

    Returns:
        (client, ""), or (None, reason) if that fails and the run's local folder can be shown instead.

    Raises:
        NetworkError: If no member answers and there is no local folder.
    """
    from gossip.node.pidfile import running_pid
    from gossip.swarm.net.client import WELCOME_TIMEOUT_S, SwarmClient

    if swarm.permit is None:  # the credentials for connecting to the members
        return None, "no swarm.json in that folder, so no member could be contacted"
    is_patient = is_patient or swarm.run is None or any(map(running_pid, swarm.run.with_nodes()))
    try:
        timeout_s = WELCOME_TIMEOUT_S if is_patient else QUICK_TIMEOUT_S
        return SwarmClient(swarm.permit, swarm.endpoints, swarm.swarm_id, timeout_s), ""
    except NetworkError as error:
        if swarm.run is None:
            raise
        return None, str(error) + ("" if is_patient else "; --watch waits longer")
