"""Test helpers that simulate machines with network namespaces, joined by a veth pair or a bridge."""

import contextlib
import itertools
import os
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from node_inputs import Start

from harness.live import netlab
from harness.live.netlab import Machine, create_namespace, ip
from harness.live.paced import PACED
from harness.live.processes import GossipProcess

_COUNT = itertools.count()


@contextlib.contextmanager
def two_machines() -> Iterator[tuple[Machine, Machine]]:
    """Yield two machines joined by a veth pair with no other traffic. Skips the test if that is not possible."""
    if os.geteuid() != 0:
        pytest.skip("needs root for network namespaces")
    tag = f"gs{os.getpid() % 100_000}x{next(_COUNT)}"
    first = Machine(f"{tag}a", "10.231.8.1", "02:00:00:00:01:01")
    second = Machine(f"{tag}b", "10.231.8.2", "02:00:00:00:01:02")
    try:
        try:
            _connect_with_veth(first, second)
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"needs network namespaces and veth: {getattr(error, 'stderr', error)}")
        yield first, second
    finally:
        for machine in (first, second):
            subprocess.run(["ip", "netns", "del", machine.name], check=False, capture_output=True)


def _connect_with_veth(first: Machine, second: Machine) -> None:
    for machine in (first, second):
        create_namespace(machine)
    ip("link", "add", first.name, "type", "veth", "peer", "name", second.name)
    for machine, other in ((first, second), (second, first)):
        name = machine.name
        ip("link", "set", name, "netns", name)
        disable_ipv6 = f"net.ipv6.conf.{name}.disable_ipv6=1"  # keeps neighbour discovery out of the byte counters
        subprocess.run([*machine.prefix, "sysctl", "-qw", disable_ipv6], check=True, capture_output=True, text=True)
        ip("-n", name, "link", "set", "lo", "up")
        ip("-n", name, "addr", "add", f"{machine.ip}/24", "dev", name)
        ip("-n", name, "link", "set", name, "address", machine.mac, "up")
        # A node uses the default route to find its own address.
        ip("-n", name, "route", "add", "default", "dev", name)
        ip("-n", name, "neigh", "add", other.ip, "lladdr", other.mac, "dev", name)  # keeps ARP out of the counters


@contextlib.contextmanager
def machines(count: int) -> Iterator[netlab.Machines]:
    """Yield `count` machines on one switch. Skips the test if namespaces are unavailable."""
    with contextlib.ExitStack() as stack:
        try:
            hosts = stack.enter_context(netlab.machines(count))
        except netlab.NoMachinesError as error:
            pytest.skip(str(error))
        yield hosts


def start_on(hosts: Sequence[Machine], start_node: Start, spec: Path, *args: str, **env: str) -> list[GossipProcess]:
    """Start a swarm with one throttled node per machine. The nodes are n0, n1, ..., and node i trains on shard i."""
    nodes: list[GossipProcess] = []
    for number, host in enumerate(hosts):
        spec_or_ticket = ("--join", nodes[0].ticket()) if nodes else (spec,)
        options = ("--listen", f"tcp://{host.ip}:7700", "--shard", number)
        nodes.append(
            start_node(*spec_or_ticket, *options, *args, prefix=(*host.prefix, *PACED), name=f"n{number}", **env)
        )
    return nodes


def firewall(machine: Machine, incoming: str, outgoing: str = "") -> None:
    """Replace the machine's firewall with these nft rules."""
    remove_firewall(machine)
    chains = [
        f"chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}"
        for hook, rule in (("input", incoming), ("output", outgoing))
        if rule
    ]
    rules = "\n".join(["table inet gossip {", *chains, "}"])
    try:
        subprocess.run([*machine.prefix, "nft", "-f", "-"], input=rules, check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"needs nft: {getattr(error, 'stderr', error)}")


def cut_off(machine: Machine, *others: Machine) -> None:
    """Silently drop all packets between `machine` and `others`, or all its packets if there are no others."""
    ips = ", ".join(other.ip for other in others)
    if others:
        firewall(machine, f"ip saddr {{ {ips} }} drop", f"ip daddr {{ {ips} }} drop")
    else:
        firewall(machine, 'iif != "lo" drop', 'oif != "lo" drop')


def outbound_only(machine: Machine) -> None:
    """Drop incoming connections, as a NAT does."""
    firewall(machine, "tcp flags & (syn | ack) == syn drop")


def remove_firewall(machine: Machine) -> None:
    """Remove the machine's firewall."""
    subprocess.run([*machine.prefix, "nft", "delete table inet gossip"], check=False, capture_output=True)


def tutorial_blocks(section: str) -> list[tuple[str, str]]:
    """Return (info string, text) of the fenced blocks in a section of the first tutorial."""
    page = Path(__file__).parents[2] / "docs" / "tutorials" / "first-swarm.md"
    text = page.read_text(encoding="utf-8")
    _, heading, rest = text.partition(f"\n## {section}\n")
    assert heading, f"{page.name} has no section {section!r}"
    lines = rest.partition("\n## ")[0].splitlines()
    blocks = []
    while lines:
        line = lines.pop(0)
        if line.startswith("```"):
            end = lines.index("```")
            blocks.append((line[3:].strip(), "\n".join(lines[:end])))
            del lines[: end + 1]
    return blocks
