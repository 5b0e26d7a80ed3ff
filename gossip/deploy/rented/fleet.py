"""Lists a deployment's rented machines, sets up ssh access to them, and deletes them.

The source of truth is what the clouds list under the deployment's label, never a local file. This finds machines that
were ordered by a command that was later killed, and reveals machines that were preempted.

A place is a cloud together with one of its zones or regions. `deployment.rented_at` is the list of all places in which
machines were ordered.
"""

import re
import sys
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from gossip.deploy.clouds import CLOUDS, Cloud, RentedMachine
from gossip.deploy.rented.cloud_cli import Accounts, list_machines, run
from gossip.deploy.rented.first_boot import USER
from gossip.deploy.rented.shutdown_timer import ShutdownTimers, time_of_day
from gossip.deploy.ssh.calls import Calls
from gossip.deploy.ssh.deployment import Deployment, StateFolder
from gossip.deploy.ssh.failures import HostError
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.rental import Rental
from gossip.errors import GossipError
from gossip.platforms.process.processes import run_checked
from gossip.util.git_ignore import keep_out_of_git

PARALLEL_COMMANDS_MAX = 8  # cloud commands that run in parallel
POLL_EVERY_S = 3.0
# Deletion counts as confirmed once the cloud has listed no machine for this long. The wait gives a machine that is
# still being created time to appear.
DELETE_CONFIRM_S = 30.0
DELETE_TIMEOUT_S = 900.0
DELETE_RETRY_S = 60.0  # deletion is retried if a machine still exists after this long
PERMANENT_ERRORS = ("login", "no program", "no rights", "other account")  # codes of errors that waiting does not fix

Place = tuple[str, str]  # (a key of CLOUDS, a zone or region)


class Fleet:
    """The rented machines of one deployment, managed through the clouds' command line tools."""

    def __init__(self, state: StateFolder, deployment: Deployment) -> None:
        self.state = state
        self.deployment = deployment
        slug = re.sub(r"[^a-z0-9]+", "-", deployment.name.lower()).strip("-")
        # The label of all cloud resources. It is unique, because the hash includes the public key of the run's owner.
        self.resource_label = f"gossip-{slug}-{deployment.spec_hash[:8]}"
        self.key = state.path / "ssh_key"
        self.host_key = state.path / "host_key"
        self.accounts = Accounts(state.path)
        self.shutdown_timers = ShutdownTimers(state.path)
        self._failed_shutdown_names: set[str] = set()  # machines whose shutdown could not be scheduled
        self._stopped_machines: list[RentedMachine] = []

    def hosts(self) -> list[Host]:
        return [host for host in self.deployment.hosts if host.rental]

    def machine_name(self, host: Host) -> str:
        """Return the machine's name at its cloud, which ends with the name of its first node."""
        return f"{self.resource_label}-{self.deployment.nodes_on(host)[0].name}"

    def template_values(self, place: str) -> dict[str, str]:
        """Return the placeholder values that all cloud commands need. `place` is a zone or region."""
        return {"swarm": self.resource_label, "place": place}

    # -- Listing machines ----------------------------------------------------------------------------

    def refresh(self, sets_shutdown: bool = True) -> dict[str, HostError]:
        """Query the clouds, and record each machine's ssh options in the deployment.

        Args:
            sets_shutdown: Schedule a shutdown for each machine that has none.

        Returns:
            An error for each unavailable machine, by host label. Only the code "gone" means that it has no disk.
        """
        machines, listing_errors = self._list_machines(self.deployment.rented_at)
        if sets_shutdown:
            self._schedule_shutdowns(machines)
        # If two machines share a name, the running one is used, or else the one that keeps its disk.
        by_rank = sorted(machines, key=lambda machine: (machine.is_running, not machine.is_being_deleted))
        by_name = {machine.name: machine for machine in by_rank}
        self._stopped_machines = [machine for machine in machines if not machine.is_running]
        absent: dict[str, HostError] = {}
        for position, host in enumerate(self.deployment.hosts):
            if host.rental is None:
                continue
            machine = by_name.get(self.machine_name(host))
            if error := listing_errors.get(host_place(host)):
                if not host.ssh_options:  # if the host's address is known from earlier, keep using it
                    absent[host.label] = error
            elif machine is None or not machine.is_running or not machine.address:
                absent[host.label] = self._why_absent(host, machine)
                self.deployment.hosts[position] = msgspec.structs.replace(host, ssh_options=())
            else:
                self.deployment.hosts[position] = self._with_ssh_options(host, machine)
        return absent

    def _why_absent(self, host: Host, machine: RentedMachine | None) -> HostError:
        if machine is not None and machine.is_running:
            return HostError("starting", "is still starting, and has no address; try again in a minute")
        if machine is not None and machine.can_start():
            return HostError(
                "stopped", "is stopped, and keeps its disk; gossip deploy collect fetches its files, and up replaces it"
            )
        reason = "no longer exists" if host_place(host) in self.deployment.rented_at else "is not rented now"
        return HostError("gone", f"{reason}; run gossip deploy up to rent a machine")

    def _schedule_shutdowns(self, machines: Iterable[RentedMachine]) -> None:
        """Schedule a shutdown for each machine that is not known to have one, and warn if that fails."""
        hours = {self.machine_name(host): host_rental(host).hours for host in self.hosts()}
        clouds = {place: CLOUDS[name] for name, place in self.deployment.rented_at if CLOUDS[name].schedule_shutdown}

        def schedule(machine: RentedMachine) -> None:
            now = time.time()
            # A machine that belongs to none of the deployment's hosts is shut down as soon as possible.
            expires_at = (machine.created_at or now) + hours.get(machine.name, 0.0) * 3600
            values = self.template_values(machine.place) | {"name": machine.name, "end": time_of_day(expires_at, now)}
            try:
                self.shutdown_timers.schedule(clouds[machine.place], values)
            except HostError as error:
                self._failed_shutdown_names.add(machine.name)
                problem = f"{machine.name} has no shutdown time, and none can be set: {error}"
                print(f"gossip: {problem}; it is billed until you run `down`", file=sys.stderr)

        unscheduled = [
            machine for machine in machines if machine.place in clouds and not self.shutdown_timers.has(machine.name)
        ]
        with ThreadPoolExecutor(PARALLEL_COMMANDS_MAX) as pool:
            list(
                pool.map(
                    schedule, [machine for machine in unscheduled if machine.name not in self._failed_shutdown_names]
                )
            )

    def stopped_machines(self, host: Host) -> list[RentedMachine]:
        """Return the stopped machines that must be deleted before this host can be rented again."""
        return [machine for machine in self._stopped_machines if machine.name == self.machine_name(host)]

    def inaccessible_hosts(self) -> dict[str, HostError]:
        """Return an error, by host label, for each host in a new zone or region whose machines cannot be listed.

        Nothing may be rented there, because `gossip deploy down` could not confirm the machine's deletion.
        """
        places = {host.label: host_place(host) for host in self.hosts()}
        _, listing_errors = self._list_machines(
            [place for place in {*places.values()} if place not in self.deployment.rented_at]
        )
        return {label: listing_errors[place] for label, place in places.items() if place in listing_errors}

    def _list_machines(self, places: Sequence[Place]) -> tuple[list[RentedMachine], dict[Place, HostError]]:
        """Return the machines at these places, and an error for each place that could not be queried."""

        def list_place(place: Place) -> list[RentedMachine] | HostError:
            try:
                instances = list_machines(CLOUDS[place[0]], self.template_values(place[1]))
                if not instances:  # an empty listing may only mean that the user has switched accounts
                    self.accounts.check(*place)
                return instances
            except HostError as error:
                return error

        with ThreadPoolExecutor(PARALLEL_COMMANDS_MAX) as pool:
            answers = dict(zip(places, pool.map(list_place, places), strict=True))
        listing_errors = {place: answer for place, answer in answers.items() if isinstance(answer, HostError)}
        instances = [machine for answer in answers.values() if not isinstance(answer, HostError) for machine in answer]
        return list({(machine.id, machine.place): machine for machine in instances}.values()), listing_errors

    def _with_ssh_options(self, host: Host, machine: RentedMachine) -> Host:
        """Return the host with the ssh options for its machine. The host's name is unchanged, for error messages."""
        known_hosts = self.state.path / "known_hosts"
        options = (
            f"HostName={machine.address}",
            f"User={USER}",
            f"IdentityFile={_quoted(self.key)}",
            "IdentitiesOnly=yes",
            f"UserKnownHostsFile={_quoted(known_hosts)}",
            "GlobalKnownHostsFile=/dev/null",
            "StrictHostKeyChecking=yes",
            "HostKeyAlgorithms=ssh-ed25519",
        )
        # `closed` means that the nodes' ports are not opened in the firewall, so peers could not use the address.
        public_address = "" if host_rental(host).closed else machine.address
        return msgspec.structs.replace(host, ssh_options=options, advertise=public_address)

    def make_keys(self) -> None:
        """Create the ssh login key and the host key that all machines share. Raises GossipError."""
        keep_out_of_git(self.state.path, "*")
        for path in (self.key, self.host_key):
            if not path.exists():
                try:
                    run_checked(
                        "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", self.resource_label, "-f", str(path)
                    )
                except OSError as error:
                    raise GossipError(f"{path}: ssh-keygen cannot make this key ({error})") from error
        key_type, public_key, *_ = self.host_key.with_suffix(".pub").read_text(encoding="utf-8").split()
        (self.state.path / "known_hosts").write_text(f"* {key_type} {public_key}\n", encoding="utf-8")

    # -- Deleting machines ---------------------------------------------------------------------------

    def delete_all(self, report: Callable[[str], None], kept: Collection[Host] = ()) -> None:
        """Delete the machines and their shared resources, and wait until none has been listed for DELETE_CONFIRM_S.

        Args:
            report: Called with each progress message.
            kept: Hosts whose machines stay. So do the shared resources of their clouds, which may span zones.

        Raises:
            GossipError: If the deletion cannot be confirmed.
        """
        kept_names = {self.machine_name(host) for host in kept}
        kept_clouds = {host_rental(host).cloud for host in kept}
        other_places = {host_place(host) for host in self.hosts() if self.machine_name(host) not in kept_names}
        untouched = set(map(host_place, kept)) - other_places
        places = [place for place in self.deployment.rented_at if place not in untouched]
        deleted_at = dict[tuple[str, str], float]()
        deadline = time.perf_counter() + DELETE_TIMEOUT_S
        empty_since = 0.0
        while places:
            listed, errors = self._list_machines(places)
            machines = [machine for machine in listed if machine.name not in kept_names]
            now = time.perf_counter()
            to_delete = [
                machine
                for machine in machines
                if now - deleted_at.get((machine.id, machine.place), -DELETE_RETRY_S) >= DELETE_RETRY_S
            ]
            deleted_at |= {(machine.id, machine.place): now for machine in to_delete}
            if to_delete:
                report(f"deleting {', '.join(sorted(machine.name for machine in to_delete))}")
            errors |= self._delete(to_delete)
            if not machines and not errors:
                errors = self._delete_shared_resources([place for place in places if place[0] not in kept_clouds])
            is_empty = not machines and not errors
            empty_since = (empty_since or now) if is_empty else 0.0
            if is_empty and now - empty_since >= DELETE_CONFIRM_S:
                self.deployment.rented_at = [place for place in self.deployment.rented_at if place[0] in kept_clouds]
                if not kept:
                    self.accounts.forget()
                break
            if now > deadline or any(error.code in PERMANENT_ERRORS for error in errors.values()):
                remaining = ", ".join(sorted(machine.name for machine in machines)) or "perhaps nothing"
                reason = "; ".join(sorted({str(error) for error in errors.values()})) or "they are still being deleted"
                raise GossipError(
                    f"cannot confirm that all rented machines are deleted; still there: {remaining} ({reason}); run "
                    "`gossip deploy down` again, or check your cloud's console"
                )
            time.sleep(POLL_EVERY_S)

    def _delete(self, machines: Sequence[RentedMachine]) -> dict[Place, HostError]:
        errors = {}
        for name, place in self.deployment.rented_at:
            cloud = CLOUDS[name]
            try:
                for command, ids in deletion_commands(cloud, [each for each in machines if each.place == place]):
                    run(cloud, command, self.template_values(place), ids, ignored_error=cloud.not_found_error)
            except HostError as error:
                errors[name, place] = error
        return errors

    def _delete_shared_resources(self, places: Sequence[Place]) -> dict[Place, HostError]:
        """Delete the firewall rules and groups that were created before the first machine."""
        errors = {}
        for name, place in places:
            cloud = CLOUDS[name]
            try:
                for command, ids in *self._leftover_requests(cloud, place), *((each, []) for each in cloud.teardown):
                    run(cloud, command, self.template_values(place), ids, ignored_error=cloud.not_found_error)
            except HostError as error:
                errors[name, place] = error
        return errors

    def _leftover_requests(self, cloud: Cloud, place: str) -> list[tuple[str, list[str]]]:
        """Return the commands that end the standing requests of machines that somebody has deleted by hand.

        The cloud may have replaced such a machine by one without the deployment's label. Raises HostError.
        """
        try:
            requests = cloud.list_requests and run(cloud, cloud.list_requests, self.template_values(place))
        except HostError as error:
            if error.code == "no rights" and not any(host_rental(host).spot for host in self.hosts()):
                return []
            raise
        machines = [
            RentedMachine("", machine or "", place, "", False, request_id=request)
            for request, machine in requests or ()
        ]
        return deletion_commands(cloud, machines)


def deletion_commands(cloud: Cloud, machines: Sequence[RentedMachine]) -> list[tuple[str, list[str]]]:
    """Return the commands, each with its {ids}, that delete these machines so that the cloud does not replace them."""
    commands = (
        (cloud.cancel_requests, [machine.request_id for machine in machines if machine.request_id]),
        (cloud.delete, [machine.id for machine in machines if machine.id]),
    )
    return [(command, ids) for command, ids in commands if ids]


def _quoted(path: Path) -> str:
    """Quote a path for an ssh option, in which spaces separate values and % begins a placeholder."""
    return '"' + str(path.absolute()).replace("%", "%%") + '"'


def host_rental(host: Host) -> Rental:
    """Return `host.rental`, which must not be None."""
    assert host.rental is not None
    return host.rental


def host_place(host: Host) -> Place:
    """Return a rented host's cloud, and its zone or region."""
    return host_rental(host).cloud, host_rental(host).place


def refresh_machines(calls: Calls) -> None:
    """Ask the clouds for the rented machines' addresses, and note in `calls.absent` which are unavailable."""
    fleet = Fleet(calls.state, calls.deployment)
    calls.absent = fleet.refresh() if fleet.hosts() else {}
