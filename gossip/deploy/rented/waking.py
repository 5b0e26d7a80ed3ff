"""Saves the files of stopped machines: starts each, backs up its runs, and stops it again."""

import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor

from gossip.deploy.clouds import CLOUDS, RentedMachine
from gossip.deploy.rented.cloud_cli import run
from gossip.deploy.rented.first_boot import WOKEN_S
from gossip.deploy.rented.fleet import PARALLEL_COMMANDS_MAX, POLL_EVERY_S, Fleet, host_rental
from gossip.deploy.rented.renting import wait_for_ssh
from gossip.deploy.rented.shutdown_timer import time_of_day
from gossip.deploy.ssh.calls import Calls
from gossip.deploy.ssh.collecting import back_up_runs
from gossip.deploy.ssh.failures import HostError
from gossip.deploy.ssh.hostfile import Host

START_TIMEOUT_S = 120.0  # a machine cannot be started while it is still stopping


def hosts_to_wake(calls: Calls, absent: Mapping[str, HostError]) -> list[Host]:
    """Return the hosts whose machines are stopped, and may have files of which there is no copy here."""
    stopped = {label for label, error in absent.items() if error.code == "stopped"} - set(calls.deployment.unreached)
    return [host for host in calls.deployment.hosts if host.label in stopped and not calls.state.is_saved(host.label)]


def save_stopped(calls: Calls, hosts: Iterable[Host]) -> dict[str, HostError]:
    """Back up these hosts' stopped machines. Return an error for each that could not be saved, by host label."""
    if not (hosts := list(hosts)):
        return {}
    fleet = Fleet(calls.state, calls.deployment)
    fleet.refresh()
    machines = {host.label: _Machine(fleet, host) for host in hosts}
    absent = calls.absent
    calls.absent = {label: error for label, error in absent.items() if label not in machines}
    try:
        with calls.show_progress(hosts) as table:

            def start(host: Host) -> None:
                table.set_progress(host.label, "is stopped, and is started to fetch its files")
                machines[host.label].start()

            started = calls.on_hosts(hosts, start, max_workers=PARALLEL_COMMANDS_MAX)
            failures = started.failures | wait_for_ssh(fleet, list(started.answers), calls)
            awake = [calls.deployment.host(label) for label in machines if label not in failures]  # new addresses
            saved = calls.on_hosts(awake, lambda host: back_up_runs(calls, host))
            for label in saved.answers:
                table.done(label, "is saved")
            calls.ssh.hang_up(awake)
    finally:
        calls.absent = absent
        with ThreadPoolExecutor(PARALLEL_COMMANDS_MAX) as pool:
            for problem in filter(None, pool.map(_Machine.stop, machines.values())):
                calls.console.out(problem)
    return failures | saved.failures


class _Machine:
    """A host's stopped machine. If it has been started meanwhile, as Amazon does with spot machines, it is left so."""

    def __init__(self, fleet: Fleet, host: Host) -> None:
        rental = host_rental(host)
        self._name = host.target
        self._cloud = CLOUDS[rental.cloud]
        self._ids = [machine.id for machine in filter(RentedMachine.can_start, fleet.stopped_machines(host))]
        self._values = fleet.template_values(rental.place) | {"name": fleet.machine_name(host), "type": rental.type}
        self._limit_command = self._cloud.limit_command(rental.type)
        self._limit_error: HostError | None = None
        self._may_run = False

    def start(self) -> None:
        """Start the machine for at most WOKEN_S, after which it stops even if this process has died."""
        if not self._ids:
            return
        deadline = time.perf_counter() + START_TIMEOUT_S
        while True:
            self._limit_run_time()
            try:
                self._may_run = True
                run(self._cloud, self._cloud.start, self._values, self._ids)
                return
            except HostError as error:
                self._may_run = error.code in ("no answer", "refused")  # the request may have arrived all the same
                if error.code != "not startable" or time.perf_counter() >= deadline:
                    raise HostError(error.code, f"is stopped, and cannot be started now ({error})") from error
            time.sleep(POLL_EVERY_S)

    def _limit_run_time(self) -> None:
        """Replace the rental's time limit. If that fails, the old limit still applies, and the files matter more."""
        now = time.time()
        values = self._values | {"seconds": str(int(WOKEN_S)), "end": time_of_day(now + WOKEN_S, now)}
        try:
            if self._limit_command:
                run(self._cloud, self._limit_command, values)
            self._limit_error = None
        except HostError as error:
            self._limit_error = error

    def stop(self) -> str:
        """Stop the machine if it may have been started. Return "", or a line that says why it may still run."""
        try:
            if self._may_run:
                run(self._cloud, self._cloud.stop, self._values, self._ids, ignored_error=self._cloud.not_found_error)
        except HostError as error:
            until = "until its old time limit, or `down`" if self._limit_error else "for up to an hour"
            return f"{self._name} could not be stopped again ({error}); it may be billed {until}"
        return ""
