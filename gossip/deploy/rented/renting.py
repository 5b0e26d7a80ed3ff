"""Rents the machines that a deployment lacks: prices first, then one order each, then the wait for their ssh.

Where a cloud refuses some, the others go on.
"""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from gossip.deploy.clouds import CLOUDS, Cloud, words
from gossip.deploy.rented.first_boot import boot_script
from gossip.deploy.rented.fleet import AT_ONCE_MAX, POLL_EVERY_S, Fleet, rental_of
from gossip.deploy.rented.program import run
from gossip.deploy.rented.shutdown_timer import time_of_day
from gossip.deploy.ssh.calls import Calls, Outcome
from gossip.deploy.ssh.connection import HostError
from gossip.deploy.ssh.host_table import HostTable
from gossip.deploy.ssh.hostfile import Host
from gossip.errors import GossipError
from gossip.observe import write_atomically
from gossip.ui.console import counted

BOOT_S = 420.0  # until ssh answers: Debian starts within a minute, and may install Python's venv first


@dataclass(frozen=True, slots=True)
class Price:
    """What machines of one kind cost: an hour of one, and all of them at most; 0 where nobody tells."""

    hosts: list[Host]
    hour: float

    @property
    def most(self) -> float:
        return sum(self.hour * rental_of(host).hours for host in self.hosts)


def prices(fleet: Fleet, hosts: list[Host]) -> list[Price]:
    """The prices of these hosts by kind: the hostfile's, else what the cloud's program says."""
    kinds: dict[tuple[object, ...], list[Host]] = {}
    for host in hosts:
        rental = rental_of(host)
        kinds.setdefault((rental.cloud, rental.place, rental.type, rental.hours, rental.spot, host.price), []).append(
            host
        )

    def ask(same_type: list[Host]) -> Price:
        cloud = CLOUDS[rental_of(same_type[0]).cloud]
        if same_type[0].price or not cloud.price:
            return Price(same_type, same_type[0].price)
        try:
            return Price(same_type, cloud.price_in(run(cloud, cloud.price, fleet.values(same_type[0]))))
        except (HostError, KeyError, IndexError, TypeError, ValueError):  # an account may rent, and not see prices
            return Price(same_type, 0.0)

    with ThreadPoolExecutor(AT_ONCE_MAX) as pool:
        return list(pool.map(ask, kinds.values()))


def price_table(found: list[Price]) -> Table:
    """What is to be rented, and what it costs at most."""
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in ("machines", "where", "kind", "hours", "an hour", "at most"):
        table.add_column(name, justify="left" if name in ("where", "kind") else "right", no_wrap=True)
    for price in found:
        rental = rental_of(price.hosts[0])
        known = price.hour > 0
        table.add_row(
            str(len(price.hosts)),
            f"{rental.cloud}:{rental.place}",
            rental.type + (" spot" if rental.spot else ""),
            f"{rental.hours:g}",
            f"{price.hour:.3f}" if known else "?",
            f"{price.most:.2f}" if known else "?",
        )
    return table


def price_line(found: list[Price]) -> str:
    """The longest that all can cost, in a sentence."""
    most, unknown = sum(price.most for price in found), [price for price in found if not price.hour]
    if not unknown:
        return f"{most:.2f} at most, without disks and traffic"
    kinds = ", ".join(sorted({rental_of(price.hosts[0]).type for price in unknown}))
    more = f"{most:.2f} at most for the others; " if most else ""
    return f"{more}the price of {kinds} is not known here: price=0.05 in its line says what an hour costs"


def orders(fleet: Fleet, hosts: list[Host], now: float) -> list[list[str]]:
    """The exact commands that would rent these machines, each as its words."""
    lines: dict[str, list[str]] = {}
    for host in hosts:
        cloud, values, switched_off = CLOUDS[rental_of(host).cloud], _values(fleet, host, now), fleet.switched_off(host)
        commands = (cloud.delete if switched_off else "", *_openings(host), _create(host), cloud.limit)
        for command in filter(None, commands):
            line = words(cloud, command, values, switched_off)
            lines.setdefault(shlex.join(line), line)
    return list(lines.values())


def rent(fleet: Fleet, hosts: list[Host], console: Console) -> dict[str, HostError]:
    """Order these machines, and wait until ssh answers. Returns why some are not there. Raises GossipError."""
    fleet.make_keys()
    failures = dict[str, HostError]()
    with HostTable(console, [host.target for host in hosts]) as board:

        def each(work: Callable[[Host], None], those: list[Host]) -> None:
            def tried(host: Host) -> None:
                try:
                    if fleet.state.is_going_down():
                        raise HostError("cancelled", "was not rented: down was called meanwhile")
                    work(host)
                except HostError as error:
                    failures[host.label] = error
                    board.failed(host.target, str(error))

            with ThreadPoolExecutor(AT_ONCE_MAX) as pool:
                list(pool.map(tried, those))

        openings = {(rental_of(host).cloud, rental_of(host).place): host for host in hosts}
        fleet.deployment.rented_at = list({*fleet.deployment.rented_at, *openings})
        fleet.state.save(fleet.deployment)  # before the first order, so that `down` checks there whatever happens
        each(lambda host: _open(fleet, host), list(openings.values()))
        shut = {place: failures[host.label] for place, host in openings.items() if host.label in failures}
        for host in hosts:
            if error := shut.get((rental_of(host).cloud, rental_of(host).place)):
                failures[host.label] = error
                board.failed(host.target, str(error))
        each(lambda host: _order(fleet, host, board), [host for host in hosts if host.label not in failures])
        _wait(fleet, [host for host in hosts if host.label not in failures], board, console, failures)
    if fleet.state.is_going_down():
        raise GossipError(f"{fleet.deployment.name}: down was called meanwhile, so this ends here")
    return failures


def _open(fleet: Fleet, host: Host) -> None:
    fleet.accounts.note(rental_of(host).cloud, rental_of(host).place)
    cloud = CLOUDS[rental_of(host).cloud]
    for command in _openings(host):
        run(cloud, command, fleet.values(host), fine=cloud.exists)


def _openings(host: Host) -> list[str]:
    """The commands before the first machine of a place. Without an open port, nodes there dial others."""
    return [
        command
        for command in CLOUDS[rental_of(host).cloud].open
        if not (rental_of(host).closed and "{ports}" in command)
    ]


def _create(host: Host) -> str:
    cloud = CLOUDS[rental_of(host).cloud]
    return f"{cloud.create} {cloud.spot}" if rental_of(host).spot else cloud.create


def _order(fleet: Fleet, host: Host, board: HostTable) -> None:
    rental, now = rental_of(host), time.time()
    cloud, values = CLOUDS[rental.cloud], _values(fleet, host, now)
    board.news(host.target, f"renting one {rental.type}")
    if ids := fleet.switched_off(host):
        run(cloud, cloud.delete, values, ids, fine=cloud.gone)
    host_key = fleet.host_key.read_text(encoding="utf-8")
    public_key = fleet.key.with_suffix(".pub").read_text(encoding="utf-8")
    script = boot_script(cloud, now + rental.hours * 3600, host_key, public_key)
    boot = Path(values["boot"])
    write_atomically(boot, script.encode(), mode=0o600)
    fleet.ends.forget(values["name"])
    try:
        run(cloud, _create(host), values, fine=cloud.exists, then=fleet.ends.ordering(cloud, values))
    except HostError as error:
        if cloud.undo:
            _take_back(cloud, values, error)
        raise
    finally:
        boot.unlink(missing_ok=True)


def _take_back(cloud: Cloud, values: dict[str, str], error: HostError) -> None:
    """Delete what an order that failed may have left, a machine without an end. Raises HostError, which says so."""
    try:
        run(cloud, cloud.undo, values, fine=cloud.gone)
    except HostError as other:
        more = f"the machine may be running anyway, without a shutdown time: run down ({other})"
        raise HostError(error.code, f"{error}; {more}") from error
    raise HostError(error.code, f"{error}; anything it had already created was deleted") from error


def _values(fleet: Fleet, host: Host, now: float) -> dict[str, str]:
    """All placeholders of an order. now: unix seconds."""
    rental, values = rental_of(host), fleet.values(host)
    cloud = CLOUDS[rental.cloud]
    image = rental.image or (cloud.arm_image if re.match(cloud.arm_types, rental.type) else cloud.image)
    seconds = int(rental.hours * 3600)
    return values | {
        "image": image,
        "image_project": image.rpartition("/")[0],
        "image_name": image.rpartition("/")[2],
        "seconds": str(seconds),
        "end": time_of_day(now + seconds, now),
        "boot": str((fleet.state.path / f"first-boot-{values['name']}.sh").absolute()),
    }


def _wait(fleet: Fleet, hosts: list[Host], board: HostTable, console: Console, failures: dict[str, HostError]) -> None:
    """Wait until the machines have an address and their first start is over. Adds to `failures` those that do not."""
    until = time.perf_counter() + BOOT_S
    waiting = [host.label for host in hosts]
    for host in hosts:
        board.news(host.target, "is starting")
    while waiting and not fleet.state.is_going_down():
        seen = _ask(fleet, waiting, console)
        for label in seen.answers:
            board.done(fleet.deployment.host(label).target, "is there")
        waiting = list(seen.failures)
        if time.perf_counter() > until:
            for label, error in seen.failures.items():
                failures[label] = HostError("not ready", f"did not start within {BOOT_S / 60:.0f} min: {error}")
                board.failed(fleet.deployment.host(label).target, str(failures[label]))
            return
        if waiting:
            time.sleep(POLL_EVERY_S)


def _ask(fleet: Fleet, labels: list[str], console: Console) -> Outcome:
    """Call each of these hosts, at the address that it has now."""
    calls = Calls(fleet.deployment, console, fleet.refresh())
    hosts = [fleet.deployment.host(label) for label in labels]
    return calls.on_hosts(hosts, None, lambda host, news: calls.call(host, news, "status"))


def missing(fleet: Fleet, absent: dict[str, HostError]) -> list[Host]:
    """The machines to rent: those that are not there, where their cloud could be asked."""
    return [host for host in fleet.hosts() if (error := absent.get(host.label)) and error.code == "gone"]


def announce(console: Console, found: list[Price]) -> None:
    """Print what is about to be rented."""
    count = sum(len(price.hosts) for price in found)
    console.print(price_table(found))
    console.print(f"{counted(count, 'machine')} to rent; {price_line(found)}")
    for cloud in dict.fromkeys(rental_of(price.hosts[0]).cloud for price in found):
        console.print(f"{CLOUDS[cloud].title}, if you never run down: {CLOUDS[cloud].end}")
