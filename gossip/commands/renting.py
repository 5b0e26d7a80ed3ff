"""Rents and releases cloud machines for `gossip deploy`, after asking the user to confirm."""

from __future__ import annotations

import sys

import click

from gossip.deploy.rented.fleet import Fleet
from gossip.deploy.rented.renting import Order, announce, missing, rent
from gossip.deploy.ssh.calls import Calls
from gossip.deploy.ssh.deployment import Deployment, StateFolder
from gossip.deploy.ssh.failures import HostError
from gossip.errors import GossipError, SpecError
from gossip.runs import RunFolder


def print_orders(state: StateFolder, deployment: Deployment) -> None:
    """Print the commands that `up` would run to rent machines, one per line.

    Raises:
        GossipError: If a cloud provider cannot say which machines are already rented.
    """
    fleet = Fleet(state, deployment)
    absent = fleet.refresh(sets_shutdown=False)
    wanted = missing(fleet, absent)
    for line in dict.fromkeys(line for host in wanted for line in Order(fleet, host).lines()):
        click.echo(line)
    if unknown := {str(error) for error in absent.values() if error.code != "gone"}:
        raise GossipError(
            f"cannot tell whether some of these machines are rented already: {'; '.join(sorted(unknown))}"
        )
    if not wanted:
        click.echo("nothing to rent: up would go straight to the hosts", err=True)


def rent_missing(calls: Calls, is_agreed: bool, only: tuple[str, ...]) -> dict[str, HostError]:
    """Rent the machines that the deployment lacks, after one confirmation.

    Args:
        calls: Gives access to the deployment and its hosts.
        is_confirmed: Skip the confirmation.
        only: The labels of the hosts to rent, or () for all.

    Returns:
        The error of each host that is still unavailable, by label.

    Raises:
        GossipError: If the user declines, or the run is already over.
    """
    state, deployment, console = calls.state, calls.deployment, calls.console
    fleet = Fleet(state, deployment)
    if not fleet.hosts():
        return {}
    closed = fleet.closed_to_us()
    absent = fleet.refresh() | closed
    wanted = [host for host in missing(fleet, absent) if host.label in (only or absent)]
    if wanted and any(RunFolder(file.parent).is_finished for file in state.kept.glob("*/nodes/*/run/run.json")):
        raise GossipError("the run is over, so no machine is rented for it; collect fetches the models")
    if wanted:
        for reason in sorted({str(error) for label, error in closed.items() if label in (only or closed)}):
            console.print(f"cannot rent all: {reason}", markup=False)
        announce(fleet, wanted, console)
        if not is_agreed and not sys.stdin.isatty():
            raise SpecError("cannot ask for confirmation without a terminal; give --yes to rent without asking")
        if not is_agreed and not click.confirm("Rent them?", default=False):
            raise GossipError("nothing was rented")
        failures = rent(fleet, wanted, calls)
        absent = fleet.refresh() | closed | failures
        state.save(deployment)
    return absent


def give_back(calls: Calls) -> None:
    """Delete all rented machines and wait until they are gone. Raises GossipError if some remain."""
    state, deployment, console = calls.state, calls.deployment, calls.console
    if deployment.rented_at:
        with console.status("deleting the rented machines; done once none has been listed for 30 s"):
            Fleet(state, deployment).end_all(console.print)
        state.save(deployment)
        console.print("nothing rented is left")
