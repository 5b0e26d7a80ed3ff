"""Rents the machines that a deployment lacks: prints the prices, orders the machines, and waits for ssh.

If a cloud refuses some machines, the others are still rented.
"""

import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from gossip.deploy.clouds import CLOUDS, build_command
from gossip.deploy.rented.cloud_cli import host_price, run
from gossip.deploy.rented.disk_costs import disk_costs
from gossip.deploy.rented.first_boot import boot_script
from gossip.deploy.rented.fleet import (
    PARALLEL_COMMANDS_MAX,
    POLL_EVERY_S,
    Fleet,
    deletion_commands,
    host_place,
    host_rental,
)
from gossip.deploy.rented.shutdown_timer import time_of_day
from gossip.deploy.rented.system import System, choose_system
from gossip.deploy.ssh.calls import NOT_RUNNING, Calls
from gossip.deploy.ssh.connection import HostError
from gossip.deploy.ssh.hostfile import LISTEN_PORT, SLOTS_MAX, Host
from gossip.ui.formats import format_count
from gossip.util.atomic_files import write_atomically
from gossip.util.units import format_bytes

# How long to wait for ssh on a new machine. Debian boots within a minute, but may then have to install Python's venv.
BOOT_TIMEOUT_S = 420.0
PROGRAM_BOOT_FACTOR = 2  # for a program, first boot also installs system packages
GPU_BOOT_TIMEOUT_S = 1_200.0  # these machines and their images are larger, and first boot waits for the driver
PORTS = f"{LISTEN_PORT}-{LISTEN_PORT + SLOTS_MAX - 1}"  # the port range that nodes listen on


def host_system(fleet: Fleet, host: Host) -> System:
    return choose_system(host_rental(host), runs_program=fleet.deployment.program is not None)


class Order:
    """The commands that rent one host's machine. The rental period starts when this object is created."""

    def __init__(self, fleet: Fleet, host: Host) -> None:
        self.fleet = fleet
        self.rental = host_rental(host)
        rental = self.rental
        name = fleet.machine_name(host)
        now = time.time()
        self.cloud = cloud = CLOUDS[rental.cloud]
        self.ends_at = now + rental.hours * 3600
        # Stopped machines with the same name are deleted before the new machine is created.
        self.deletions = deletion_commands(cloud, fleet.stopped_machines(host))
        # These commands run before the first machine of a zone or region is created. With `rental.closed`, nodes make
        # only outgoing connections, so their ports are not opened.
        self.firewall_commands = [command for command in cloud.setup if not (rental.closed and "{ports}" in command)]
        self.system = system = host_system(fleet, host)
        options = (cloud.spot, rental.spot), (cloud.disk, system.disk_gb), (cloud.gpu_options, system.expects_driver)
        chosen = (option for option, applies in options if applies)
        self.create = " ".join([cloud.create, *chosen, cloud.stop_options(rental.type)])
        image = system.image.name
        self.values = fleet.template_values(rental.place) | {
            "name": name,
            "type": rental.type,
            "ports": PORTS,
            "public_key": str(fleet.key.with_suffix(".pub").absolute()),
            "image": image,
            "image_project": image.rpartition("/")[0],
            "image_name": image.rpartition("/")[2],
            "disk_gb": str(system.disk_gb),
            "seconds": str(int(rental.hours * 3600)),
            "end": time_of_day(self.ends_at, now),  # the shutdown time, as HHMM in UTC
            "boot": str((fleet.state.path / f"first-boot-{name}.sh").absolute()),
        }

    def _complete_values(self) -> dict[str, str]:
        """Return `values` with the root device, for which the cloud may have to be asked. Raises HostError."""
        if "{root_device}" not in self.create:
            return self.values
        image = self.system.image.name
        if not (device := self.cloud.find_root_device(image, lambda command: run(self.cloud, command, self.values))):
            raise HostError("no such image", f"{self.rental.place} has no image {image}")
        return self.values | {"root_device": device}

    def lines(self) -> list[str]:
        """Return the exact commands of `open_firewall` and `submit`, as a person would type them. Raises HostError."""
        values = self._complete_values()
        others = filter(None, (*self.firewall_commands, self.create, self.cloud.schedule_shutdown))
        commands = [*self.deletions, *((command, []) for command in others)]
        return [shlex.join(build_command(self.cloud, command, values, ids)) for command, ids in commands]

    def open_firewall(self) -> None:
        """Create the firewall rules of this zone or region. Raises HostError."""
        self.fleet.accounts.remember(self.rental.cloud, self.rental.place)
        for command in self.firewall_commands:
            run(self.cloud, command, self.values, ignored_error=self.cloud.already_exists_error)

    def submit(self) -> None:
        """Create the machine and schedule its shutdown. Raises HostError."""
        fleet = self.fleet
        cloud = self.cloud
        values = self._complete_values()
        for command, ids in self.deletions:
            run(cloud, command, values, ids, ignored_error=cloud.not_found_error)
        host_key = fleet.host_key.read_text(encoding="utf-8")
        public_key = fleet.key.with_suffix(".pub").read_text(encoding="utf-8")
        boot_script_path = Path(values["boot"])
        runs_program = fleet.deployment.program is not None
        script = boot_script(cloud, self.ends_at, host_key, public_key, self.system.expects_driver, runs_program)
        write_atomically(boot_script_path, script.encode(), mode=0o600)
        fleet.shutdown_timers.forget(values["name"])
        try:
            run(
                cloud,
                self.create,
                values,
                ignored_error=cloud.already_exists_error,
                on_success=fleet.shutdown_timers.schedule_command(cloud, values),
            )
        except HostError as error:
            if cloud.delete_by_name:
                raise HostError(error.code, f"{error}; {self._delete_after_failed_order()}") from error
            raise
        finally:
            boot_script_path.unlink(missing_ok=True)

    def _delete_after_failed_order(self) -> str:
        """Delete the machine that a failed order may have left without a shutdown time. Return a status message."""
        try:
            run(self.cloud, self.cloud.delete_by_name, self.values, ignored_error=self.cloud.not_found_error)
        except HostError as error:
            return f"the machine may be running anyway, without a shutdown time: run gossip deploy down ({error})"
        return "anything it had already created was deleted"


def missing_hosts(fleet: Fleet, absent: dict[str, HostError]) -> list[Host]:
    """Return the hosts to rent: those whose cloud has confirmed that their machine is stopped or does not exist."""
    return [host for host in fleet.hosts() if (error := absent.get(host.label)) and error.code in NOT_RUNNING]


def print_rental_costs(fleet: Fleet, hosts: list[Host], console: Console, upload_bytes_per_s: float) -> None:
    """Print the machines to be rented and their maximum cost. A price in the hostfile overrides the cloud's price.

    `upload_bytes_per_s` is the expected traffic of each node, or 0 if that is unknown.
    """
    hosts_by_rental_terms: dict[tuple[object, ...], list[Host]] = {}
    for host in hosts:
        rental = host_rental(host)
        hosts_by_rental_terms.setdefault(
            (host_place(host), rental.type, rental.hours, rental.spot, host.price, host_system(fleet, host)), []
        ).append(host)
    with ThreadPoolExecutor(PARALLEL_COMMANDS_MAX) as pool:
        prices = list(pool.map(host_price, (group[0] for group in hosts_by_rental_terms.values())))
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in ("machines", "where", "kind", "hours", "an hour", "at most"):
        table.add_column(name, justify="left" if name in ("where", "kind") else "right", no_wrap=True)
    total = 0.0
    unpriced_types = set()
    for group, price in zip(hosts_by_rental_terms.values(), prices, strict=True):
        rental = host_rental(group[0])
        max_cost = len(group) * price * rental.hours
        total += max_cost
        if not price:
            unpriced_types.add(rental.type)
        kind = rental.type + (" spot" if rental.spot else "")
        costs = (f"{price:.3f}", f"{max_cost:.2f}") if price else ("?", "?")
        table.add_row(str(len(group)), f"{rental.cloud}:{rental.place}", kind, f"{rental.hours:g}", *costs)
    console.print(table)
    _print_systems(fleet, hosts, console)
    console.print(
        f"{format_count(len(hosts), 'machine')} to rent; {_price_line(total, ', '.join(sorted(unpriced_types)))}"
    )
    if len({host.rental and host_place(host) for host in fleet.deployment.hosts}) > 1:
        node_hours = sum(len(fleet.deployment.nodes_on(host)) * host_rental(host).hours for host in hosts)
        volume = (
            "If they train for all their hours on one core for each node, these machines send up to about "
            f"{format_bytes(3600 * node_hours * upload_bytes_per_s)}. node.upload caps that, and `gossip plan` "
            "measures it."
            if upload_bytes_per_s
            else "Members exchange parts of the model all the time, so with a large model this can cost more than "
            "the machines."
        )
        console.print(f"Clouds bill each GB that leaves a zone or region. {volume}")
    for cloud in dict.fromkeys(host_rental(host).cloud for host in hosts):
        costs_when_stopped = disk_costs(fleet.deployment, [host for host in hosts if host_rental(host).cloud == cloud])
        console.print(f"{CLOUDS[cloud].title}: {CLOUDS[cloud].expiry_note}. Then {costs_when_stopped}.")


def _print_systems(fleet: Fleet, hosts: list[Host], console: Console) -> None:
    """Print the GPUs, image and disk of each machine type, unless all have the cloud's plain defaults.

    This is a table of its own, because one table with the prices would not fit into 80 columns.
    """
    systems = dict.fromkeys(
        (host_rental(host).type, host_rental(host).gpus, host_system(fleet, host)) for host in hosts
    )
    if any(gpus or system.disk_gb for _, gpus, system in systems):
        table = Table(box=None, pad_edge=False, header_style="dim")
        for name in ("kind", "GPUs", "image", "disk"):
            table.add_column(name, overflow="fold", no_wrap=name != "image")
        for kind, gpus, system in systems:
            disk = f"{system.disk_gb} GB" if system.disk_gb else "default"
            table.add_row(*map(Text, (kind, str(gpus or "-"), system.image.title, disk)))
        console.print(table)
    for warning in dict.fromkeys(system.warning for _, _, system in systems if system.warning):
        console.print(warning, markup=False)


def _price_line(max_cost: float, unpriced_types: str) -> str:
    """Describe the maximum total cost, and name the machine types whose price is unknown."""
    if not unpriced_types:
        return f"{max_cost:.2f} at most, without disks and traffic"
    known_part = f"{max_cost:.2f} at most for the others; " if max_cost else ""
    return (
        f"{known_part}the price of {unpriced_types} is not known here: set it in the hostfile, like price=0.05 per hour"
    )


def rent(fleet: Fleet, hosts: list[Host], calls: Calls) -> dict[str, HostError]:
    """Order the machines of these hosts, and wait until ssh answers.

    Returns:
        An error for each machine that did not come up, by host label.

    Raises:
        GossipError: If the ssh keys or the deployment's state cannot be written.
    """
    fleet.make_keys()
    # One host sets up the firewall of each zone or region. Prefer a host that needs the nodes' ports open.
    firewall_hosts = {host_place(host): host for host in sorted(hosts, key=lambda host: not host_rental(host).closed)}
    # `rented_at` lists the (cloud, zone or region) pairs in which machines were ordered.
    fleet.deployment.rented_at = list({*fleet.deployment.rented_at, *firewall_hosts})
    # Save before ordering, so that `gossip deploy down` searches these zones even if this process is killed.
    fleet.state.save(fleet.deployment)
    on_hosts = partial(calls.on_hosts, max_workers=PARALLEL_COMMANDS_MAX)
    with calls.show_progress(hosts) as table:
        firewall_outcome = on_hosts(list(firewall_hosts.values()), lambda host: Order(fleet, host).open_firewall())

        def submit(host: Host) -> None:
            if error := firewall_outcome.failures.get(firewall_hosts[host_place(host)].label):
                raise error
            table.set_progress(host.label, f"renting one {host_rental(host).type}")
            Order(fleet, host).submit()
            table.set_progress(host.label, "is starting")

        order_outcome = on_hosts(hosts, submit)
        return order_outcome.failures | wait_for_ssh(fleet, list(order_outcome.answers), calls)


def wait_for_ssh(fleet: Fleet, labels: list[str], calls: Calls) -> dict[str, HostError]:
    """Wait until the machines have booted and answer over ssh. Return an error for each machine that times out."""
    has_gpus = any(host_rental(fleet.deployment.host(label)).has_gpus for label in labels)
    factor = PROGRAM_BOOT_FACTOR if fleet.deployment.program else 1
    timeout_s = GPU_BOOT_TIMEOUT_S if has_gpus else factor * BOOT_TIMEOUT_S
    deadline = time.perf_counter() + timeout_s
    failures = {}
    while labels:
        absent = fleet.refresh()
        status = calls.ask([fleet.deployment.host(label) for label in labels if label not in absent], "status")
        for label in status.answers:
            calls.table.done(label, "is ready")
            labels.remove(label)
        if not labels or time.perf_counter() > deadline:
            break
        time.sleep(POLL_EVERY_S)
    for label in labels:
        error = absent.get(label) or status.failures[label]
        failures[label] = HostError("not ready", f"did not start within {timeout_s / 60:.0f} min: {error}")
        calls.table.failed(label, str(failures[label]))
    return failures
