"""Rents, saves and releases cloud machines for `gossip deploy`, after asking the user to confirm."""

import sys
from collections.abc import Sequence

import click

from gossip.builtin.spec import load
from gossip.deploy.rented.disk_costs import disk_costs
from gossip.deploy.rented.fleet import Fleet, refresh_machines
from gossip.deploy.rented.renting import Order, missing_hosts, print_rental_costs, rent
from gossip.deploy.rented.waking import hosts_to_wake, save_stopped
from gossip.deploy.ssh.calls import NOT_RUNNING, Calls, Outcome
from gossip.deploy.ssh.collecting import backup_lines
from gossip.deploy.ssh.deployment import Deployment, StateFolder
from gossip.deploy.ssh.failures import HostError
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.operations import Operations
from gossip.errors import GossipError, SpecError
from gossip.node.folder import RunFolder
from gossip.sim.costs import modelled_upload


def print_rent_commands(state: StateFolder, deployment: Deployment) -> None:
    """Print the commands that `gossip deploy up` would run to rent machines, one per line.

    Raises:
        GossipError: If a cloud provider cannot say which machines are already rented.
    """
    fleet = Fleet(state, deployment)
    unavailable = fleet.refresh(sets_shutdown=False)  # host label -> the error that makes the host unavailable
    hosts_to_rent = missing_hosts(fleet, unavailable)
    for line in dict.fromkeys(line for host in hosts_to_rent for line in Order(fleet, host).lines()):
        click.echo(line)
    if lookup_errors := {str(error) for error in unavailable.values() if error.code not in NOT_RUNNING}:
        raise GossipError(
            f"cannot tell whether some of these machines are rented already: {'; '.join(sorted(lookup_errors))}"
        )
    if not hosts_to_rent:
        click.echo("nothing to rent: gossip deploy up would use the existing hosts", err=True)


def rent_missing(calls: Calls, is_confirmed: bool, only: tuple[str, ...], purge: bool = False) -> dict[str, HostError]:
    """Rent the machines that the deployment lacks, after one confirmation.

    A stopped machine is replaced once its files are saved here.

    Args:
        calls: Gives access to the deployment and its hosts.
        is_confirmed: Skip the confirmation.
        only: The labels of the hosts to rent, or () for all.
        purge: Also replace the stopped machines that cannot be saved.

    Returns:
        The error of each host that is still unavailable, by label.

    Raises:
        GossipError: If the user declines, or the run is already over.
    """
    state = calls.state
    deployment = calls.deployment
    console = calls.console
    fleet = Fleet(state, deployment)
    if not fleet.hosts():
        return {}
    inaccessible = fleet.inaccessible_hosts()
    unavailable = fleet.refresh() | inaccessible
    hosts_to_rent = [host for host in missing_hosts(fleet, unavailable) if host.label in (only or unavailable)]
    if hosts_to_rent:
        _refuse_finished_run(state)
        for reason in sorted({str(error) for label, error in inaccessible.items() if label in (only or inaccessible)}):
            console.print(f"cannot rent all machines: {reason}", markup=False)
        upload = 0.0 if deployment.program else modelled_upload(load(state.spec))
        print_rental_costs(fleet, hosts_to_rent, console, upload)
        if not is_confirmed and not sys.stdin.isatty():
            raise SpecError("cannot ask for confirmation without a terminal; give --yes to rent without asking")
        if not is_confirmed and not click.confirm("Rent them?", default=False):
            raise GossipError("nothing was rented")
        labels = {host.label for host in hosts_to_rent}
        unsaved = save_stopped(calls, [host for host in hosts_to_wake(calls, unavailable) if host.label in labels])
        _refuse_finished_run(state)
        advice = "it is kept: try again later, or add --purge to replace it and lose its files"
        kept = {} if purge else {label: HostError("stopped", f"{error}; {advice}") for label, error in unsaved.items()}
        failures = rent(fleet, [host for host in hosts_to_rent if host.label not in kept], calls)
        unavailable = fleet.refresh() | inaccessible | failures | kept
        state.save(deployment)
    return unavailable


def _refuse_finished_run(state: StateFolder) -> None:
    if any(RunFolder(file.parent).is_finished for file in state.backups.glob("*/nodes/*/run/run.json")):
        raise GossipError(
            "the run is over, so no machine is rented for it; run gossip deploy collect to fetch the models"
        )


def save_machines(operations: Operations) -> Outcome:
    """Back up all rented machines, after their nodes have ended. Raises SpecError if the deployment is in use."""
    state = operations.state
    if not operations.deployment.rented_at or state.is_going_down():  # `down` saves them itself
        return Outcome()
    with state.exclusive_lock():
        refresh_machines(operations)  # hours may have passed
        outcome = operations.back_up_rented()
        outcome.failures |= save_stopped(operations, hosts_to_wake(operations, operations.absent))
    print_backups(operations)
    return outcome


def print_backups(calls: Calls) -> None:
    for line in backup_lines(calls):
        calls.console.out(line)


def release_machines(calls: Calls, kept: Sequence[Host] = ()) -> None:
    """Delete the rented machines except `kept`, and wait until they are gone. Raises GossipError if some remain."""
    state = calls.state
    deployment = calls.deployment
    console = calls.console
    if deployment.rented_at:
        with console.status("deleting the rented machines, and waiting until the provider has listed none for 30 s"):
            Fleet(state, deployment).delete_all(console.print, kept)
        state.save(deployment)
        if kept:
            names = ", ".join(host.target for host in kept)
            console.out(f"kept {names}: billed as rented while running; once stopped, {disk_costs(deployment, kept)}")
        else:
            console.print("no rented machines remain")
