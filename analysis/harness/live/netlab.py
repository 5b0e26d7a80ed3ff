"""Simulates machines on one switch by network namespaces, each with a link of its own. Needs Linux and root."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from gossip.errors import GossipError

# Ethernet 14, IPv4 20, TCP with timestamps 32. A pure ACK has no more than that.
PACKET_HEADER_BYTES = 66
DELAY_LINE = (sys.executable, str(Path(__file__).with_name("delay_line.py")))
_COUNT = itertools.count()  # numbers this process's networks, so that their namespaces have unique names


class NoMachinesError(GossipError):
    """Namespaces cannot be made on this machine or by this user. The message is one sentence that says why."""


@dataclass(frozen=True)
class Machine:
    """One namespace. Its network interface has the same name."""

    name: str
    ip: str
    mac: str

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command prefix that runs a program on this machine, with the namespace's own /sys."""
        return ("ip", "netns", "exec", self.name)

    def tcp_bytes(self) -> dict[str, int]:
        """Return the interface's byte counts: TCP payload "sent" and "received", and "line" for all bytes sent."""
        names = ("tx_bytes", "tx_packets", "rx_bytes", "rx_packets")
        files = [f"/sys/class/net/{self.name}/statistics/{name}" for name in names]
        text = subprocess.run([*self.prefix, "cat", *files], check=True, capture_output=True, text=True).stdout
        count = dict(zip(names, map(int, text.split()), strict=True))
        return {
            "sent": count["tx_bytes"] - PACKET_HEADER_BYTES * count["tx_packets"],
            "received": count["rx_bytes"] - PACKET_HEADER_BYTES * count["rx_packets"],
            "line": count["tx_bytes"],  # packet headers included
        }

    def slow_down(self, rate: str, burst: str = "5kb") -> None:
        """Limit the upload to `rate`, in tc's syntax, such as 1mbit. Packets queue for up to 3 s."""
        _limit_rate(self.name, self.name, rate, burst)

    def ip_bytes(self) -> int:
        """Return the bytes sent and received as a provider counts them: without each packet's 14 Ethernet bytes."""
        command = ["ip", "-json", "-statistics", "-netns", self.name, "link", "show", self.name]
        (link,) = json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout)
        return sum(
            link["stats64"][direction]["bytes"] - 14 * link["stats64"][direction]["packets"]
            for direction in ("rx", "tx")
        )

    def run(self, *args: str) -> None:
        subprocess.run([*self.prefix, *args], check=True, capture_output=True)


class Machines(list[Machine]):
    """Machines on one switch, whose ports count what each machine sends and receives."""

    def __init__(self, machines: list[Machine], switch: str) -> None:
        super().__init__(machines)
        self._switch = switch

    def only(self, count: int) -> Machines:
        """Return the first `count` machines."""
        return Machines(self[:count], self._switch)

    def slow_down(self, rate: str, burst: str) -> None:
        """Limit every link to `rate` each way. `burst` must cover the bytes between two ticks of the kernel's timer."""
        for machine in self:
            machine.slow_down(rate, burst)
            _limit_rate(self._switch, _port(machine), rate, burst)

    def bytes_sent(self) -> list[int]:
        """Return the bytes sent by each machine, with packet headers. Runs only one command, so it can be polled."""
        return [counters["bytes"] for counters in self._port_counters()]

    def socket_bytes_sent(self) -> int:
        """Return the bytes sent by all machines together, without the headers of TCP packets."""
        return sum(counters["bytes"] - PACKET_HEADER_BYTES * counters["packets"] for counters in self._port_counters())

    def _port_counters(self) -> list[dict[str, int]]:
        """Return the bytes and packets that the switch has received from each machine."""
        command = ["ip", "-json", "-statistics", "-netns", self._switch, "link"]
        links = json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout)
        received = {link["ifname"]: link["stats64"]["rx"] for link in links}
        return [received[_port(machine)] for machine in self]


def ip(*args: str) -> None:
    subprocess.run(["ip", *args], check=True, capture_output=True, text=True)


@contextlib.contextmanager
def machines(count: int) -> Iterator[Machines]:
    """Yield machines on one switch, which is a bridge in a namespace of its own. Raises NoMachinesError.

    At the end all processes in them are killed, since a daemon outlives the command that started it.
    """
    if os.geteuid() != 0:
        raise NoMachinesError("needs root for network namespaces")
    tag = f"gm{os.getpid() % 100_000}x{next(_COUNT)}"
    switch = f"{tag}s"
    hosts = [Machine(f"{tag}m{i}", f"10.231.9.{i + 1}", f"02:00:00:00:02:{i + 1:02x}") for i in range(count)]
    try:
        try:
            ip("netns", "add", switch)
            ip("-n", switch, "link", "add", "bridge", "type", "bridge")
            ip("-n", switch, "link", "set", "bridge", "up")
            for machine in hosts:
                _connect_to_switch(machine, switch)
        except (OSError, subprocess.CalledProcessError) as error:
            reason = getattr(error, "stderr", error)
            raise NoMachinesError(f"needs network namespaces, veth and bridges: {reason}") from error
        yield Machines(hosts, switch)
    finally:
        with signals_blocked():
            for name in (*(machine.name for machine in hosts), switch):
                remove(name)


def delay(router: Machine, others: list[Machine], round_trip_s: float) -> None:
    """Route all packets between `others` through `router`, which delays each by half of `round_trip_s`.

    The router passes them through a TUN device named "slow", which delay_line.py serves.
    """
    router.run("ip", "tuntap", "add", "slow", "mode", "tun")
    router.run("ip", "link", "set", "slow", "txqueuelen", "10000", "up")
    router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    for device in ("all", "slow", router.name):
        router.run("sysctl", "-qw", f"net.ipv4.conf.{device}.rp_filter=0")
    router.run("ip", "route", "add", "default", "dev", "slow", "table", "100")
    router.run("ip", "rule", "add", "iif", router.name, "table", "100")
    command = [*DELAY_LINE, "slow", str(round_trip_s / 2)]
    subprocess.Popen([*router.prefix, *command], start_new_session=True)
    for machine in others:
        machine.run("ip", "link", "set", machine.name, "gso_max_segs", "1")  # so that each packet's header is counted
        machine.run("ip", "route", "replace", "10.231.9.0/24", "via", router.ip, "dev", machine.name, "onlink")


def create_namespace(machine: Machine) -> None:
    """Create the namespace. It uses TCP Reno, because BBR, some hosts' default, pauses for 0.2 s every 10 s."""
    ip("netns", "add", machine.name)
    reno = "net.ipv4.tcp_congestion_control=reno"
    subprocess.run([*machine.prefix, "sysctl", "-qw", reno], check=True, capture_output=True, text=True)


def remove(namespace: str) -> None:
    """Delete a namespace that we have made, and kill the processes in it."""
    kill_processes(namespace)
    subprocess.run(["ip", "netns", "del", namespace], check=False, capture_output=True)


def kill_processes(namespace: str) -> None:
    """Kill all processes in a namespace that we have made."""
    pids = subprocess.run(["ip", "netns", "pids", namespace], check=False, capture_output=True, text=True).stdout
    for pid in pids.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


@contextlib.contextmanager
def signals_blocked() -> Iterator[None]:
    """Delay Ctrl-C and SIGTERM: a clean-up that is cut short would leave namespaces behind."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _connect_to_switch(machine: Machine, switch: str) -> None:
    name = machine.name
    port = _port(machine)
    create_namespace(machine)
    ip("link", "add", name, "netns", name, "type", "veth", "peer", "name", port, "netns", switch)
    ip("-n", switch, "link", "set", port, "master", "bridge", "up")
    ip("-n", name, "link", "set", "lo", "up")
    ip("-n", name, "addr", "add", f"{machine.ip}/24", "dev", name)
    ip("-n", name, "link", "set", name, "address", machine.mac, "up")
    ip("-n", name, "route", "add", "default", "dev", name)  # so that a machine finds its own outside address


def _port(machine: Machine) -> str:
    """Return the machine's port at the switch."""
    return f"p{machine.name}"


def _limit_rate(namespace: str, device: str, rate: str, burst: str) -> None:
    shape = ("tc", "qdisc", "replace", "dev", device, "root", "tbf", "rate", rate, "burst", burst, "latency", "3s")
    subprocess.run(["ip", "netns", "exec", namespace, *shape], check=True, capture_output=True)
