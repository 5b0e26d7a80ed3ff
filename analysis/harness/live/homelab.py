"""Simulates home networks behind NAT, and public hosts, with network namespaces. Needs Linux, root and nftables.

    with internet() as net:
        home, server = net.home("masquerade", machines=2), net.public_host()
        subprocess.run([*home.machines[0].prefix, "ping", server.ip])

No interface connects the simulated network (the lab) to this machine, so no packet can leave it. Its outside addresses
are from public ranges, because miniupnpd and `ipaddress` treat the ranges reserved for documentation as private.
"""

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from harness.live.netlab import DELAY_LINE, NoMachinesError, remove, signals_blocked

ROUTERS = {
    "masquerade": "keeps a connection's source port if it is free, and drops unsolicited packets",
    "rst": "like masquerade, but answers an unsolicited SYN with RST",
    "random": "like masquerade, but gives each connection a random port",
    "double": "masquerade behind the provider's masquerade (CGNAT)",
    "upnp": "masquerade, with miniupnpd",
    "double-upnp": "upnp behind the provider's masquerade",
}
MAPPING_PROTOCOLS = ("pcp", "nat-pmp", "upnp")
# Environment variables that disable all proxies for commands in the lab.
NO_PROXIES = {name: "" for name in os.environ if name.lower().endswith("_proxy")}
# How long a daemon may take to start. This is generous, because the machine may be busy.
START_TIMEOUT_S = 60.0
_LAN = "192.168.1"  # every home uses this private subnet
# The first byte of a request in each protocol. miniupnpd can only enable NAT-PMP and PCP together, on one port. To
# disable one of them, the firewall drops the requests that start with its byte.
_VERSION_BYTES = {"nat-pmp": 0, "pcp": 2}
_LAB_NUMBERS = itertools.count()

# A router's nftables rules. miniupnpd fills the chains named "mapped*" with its port mappings.
# The counter counts packets from the LAN to the router itself or to a multicast group, except neighbour discovery.
_RULES = """
table inet router {{
    counter requests {{ }}
    chain mapped {{ }}
    chain mapped_in {{ }}
    chain mapped_out {{ }}
    chain count {{
        type filter hook prerouting priority -300
        fib saddr type local accept comment "the announcements of miniupnpd"
        iifname "lan" meta l4proto {{ tcp, udp }} fib daddr type {{ local, broadcast, multicast }} counter name requests
    }}
    chain arriving {{
        type nat hook prerouting priority dstnat
        jump mapped_in
    }}
    chain to_router {{
        type filter hook input priority filter
        {ignored}
        iifname "wan" ct state {{ new, invalid }} meta l4proto {{ tcp, udp }} {unsolicited}
    }}
    chain passing {{
        type filter hook forward priority filter
        iifname "wan" ct state {{ new, invalid }} jump mapped
        iifname "wan" ct state {{ new, invalid }} {unsolicited}
    }}
    chain leaving {{
        type nat hook postrouting priority srcnat
        jump mapped_out
        oifname "wan" meta nfproto ipv4 masquerade {ports}
    }}
}}
"""
_MINIUPNPD = """
ext_ifname=wan
listening_ip=lan
ipv6_disable=yes
enable_upnp={upnp}
enable_natpmp={pmp}
secure_mode=yes
uuid={uuid}
minissdpdsocket={folder}/no-minissdpd
upnp_table_name=router
upnp_nat_table_name=router
upnp_forward_chain=mapped
upnp_nat_chain=mapped_in
upnp_nat_postrouting_chain=mapped_out
allow 1024-65535 {lan}.0/24 1024-65535
deny 0-65535 0.0.0.0/0 0-65535
"""


@dataclass(frozen=True)
class Host:
    """One namespace, and its addresses; "" for a version of IP that it does not have."""

    name: str
    ip: str = ""
    ip6: str = ""

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command prefix that runs a program on this host."""
        return ("ip", "netns", "exec", self.name)

    def run(self, *args: str, stdin: str = "") -> str:
        """Run a command on this host and return its stdout. Raises RuntimeError if it fails."""
        return _output(*self.prefix, *args, stdin=stdin)

    def configure(self, *commands: str) -> None:
        """Run these `ip` subcommands on this host."""
        _output("ip", "-netns", self.name, "-batch", "-", stdin="".join(f"{line}\n" for line in commands))


@dataclass(frozen=True)
class Home:
    """Machines on one LAN. `outside` is the IPv4 address that public hosts see."""

    router: Host
    machines: list[Host]
    outside: str

    def mapped_ports(self) -> list[int]:
        """Return the outside ports that the router forwards at a machine's request."""
        rules = self.router.run("nft", "--numeric", "list", "chain", "inet", "router", "mapped_in")
        return [int(port) for port in re.findall(r"dport (\d+)", rules)]

    def requests(self) -> int:
        """Count the TCP and UDP packets from the LAN to the router itself, or to a multicast or broadcast address."""
        listing = json.loads(self.router.run("nft", "--json", "list", "counter", "inet", "router", "requests"))
        return next(item["counter"]["packets"] for item in listing["nftables"] if "counter" in item)


class Internet:
    """One router that connects homes and public hosts. They can be added at any time, up to 254."""

    def __init__(self, stack: contextlib.ExitStack, round_trip_s: float) -> None:
        self._stack = stack
        self._tag = f"gh{os.getpid()}x{next(_LAB_NUMBERS)}"
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=self._tag)))
        self._daemons: list[subprocess.Popen[bytes]] = []
        stack.callback(self._wait_for_daemons)  # runs after the namespaces have been removed
        self._numbers = itertools.count(1)
        self._core = self._host("core", forwards=True)
        self._is_delayed = round_trip_s > 0
        if self._is_delayed:
            self._start_delay_line(round_trip_s / 2)

    def public_host(self, ip: Collection[int] = (4,)) -> Host:
        """Add a publicly reachable host with the IP versions in `ip`."""
        number = next(self._numbers)
        return self._attach(f"public{number}", number, ip, forwards=False)

    def home(
        self, kind: str, machines: int = 1, ip: Collection[int] = (4,), protocols: Collection[str] = MAPPING_PROTOCOLS
    ) -> Home:
        """Add a home network behind a router.

        Args:
            kind: The router's behaviour, a key of ROUTERS.
            machines: The number of machines on the LAN.
            ip: The IP versions. With IPv6, each machine has a global address behind the router's firewall.
            protocols: The port mapping protocols that a router with miniupnpd answers.

        Raises:
            NoMachinesError: If miniupnpd is needed and missing.
        """
        if kind not in ROUTERS or not set(protocols) <= set(MAPPING_PROTOCOLS):
            raise ValueError(
                f"{kind} with {protocols}: expected one of {list(ROUTERS)}, and some of {MAPPING_PROTOCOLS}"
            )
        number = next(self._numbers)
        lan4, lan6 = _networks(ip, f"{_LAN}.", f"3000:{number}:1::")
        router = edge = self._attach(f"edge{number}", number, ip, forwards=True)
        if kind.startswith("double"):
            provider_networks = _networks(ip, "100.64.0.", f"3000:{number}:2::")
            router = self._host(f"router{number}", *_addresses(provider_networks, 2), forwards=True)
            _connect_point_to_point(router, edge, "lan", provider_networks)
            _set_rules(edge, "masquerade", MAPPING_PROTOCOLS)
            if lan6:
                edge.configure(f"route add {lan6}/64 via {router.ip6}")
        if lan6:
            self._core.configure(f"route add {lan6}/64 via {edge.ip6}")
        router.configure("link add lan type bridge mcast_snooping 0", *_bring_up("lan", (lan4, lan6), 1))
        hosts = [self._host(f"home{number}m{n}", *_addresses((lan4, lan6), 10 + n)) for n in range(machines)]
        for index, host in enumerate(hosts):
            _connect_to_gateway(host, router, f"port{index}", (lan4, lan6), 10 + index)
            router.configure(f"link set port{index} master lan up")
        _set_rules(router, kind, protocols)
        if kind.endswith("upnp"):
            self._start_miniupnpd(router, protocols)
        return Home(router, hosts, edge.ip)

    def _host(self, role: str, ip: str = "", ip6: str = "", forwards: bool = False) -> Host:
        host = Host(f"{self._tag}{role}", ip, ip6)
        with signals_blocked():
            _output("ip", "netns", "add", host.name)
            self._stack.callback(remove, host.name)
        settings = ["ipv6.conf.default.accept_dad=0", "ipv4.conf.all.rp_filter=0", "ipv4.conf.default.rp_filter=0"]
        settings += [f"ipv4.ip_forward={forwards:d}", f"ipv6.conf.all.forwarding={forwards:d}"]
        host.run("sysctl", "-qw", *(f"net.{setting}" for setting in settings))
        # The lab has no DNS, so make lookups fail immediately.
        host.configure("link set lo up", "rule add dport 53 unreachable")
        return host

    def _attach(self, role: str, number: int, ip: Collection[int], forwards: bool) -> Host:
        """Create a host with public addresses, and connect it to the core router."""
        networks = _networks(ip, f"11.0.{number}.", f"3000:{number}::")
        port = f"line{number}"
        host = self._host(role, *_addresses(networks, 2), forwards=forwards)
        _connect_point_to_point(host, self._core, port, networks)
        if self._is_delayed:
            for version in ip:
                self._core.run("ip", f"-{version}", "rule", "add", "iif", port, "table", "100")
        return host

    def _start_delay_line(self, delay_s: float) -> None:
        core = self._core
        core.configure("tuntap add slow mode tun", "link set slow txqueuelen 10000 up")
        core.configure("route add 0.0.0.0/0 dev slow table 100", "route add ::/0 dev slow table 100")
        command = (*DELAY_LINE, "slow", str(delay_s))
        self._start(core, command, lambda: "NO-CARRIER" not in core.run("ip", "link", "show", "slow"))

    def _start_miniupnpd(self, router: Host, protocols: Collection[str]) -> None:
        program = shutil.which("miniupnpd", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
        if program is None:
            raise NoMachinesError("needs miniupnpd (miniupnpd-nftables)")
        has_pmp = any(protocol in protocols for protocol in _VERSION_BYTES)
        switches = {"upnp": "yes" if "upnp" in protocols else "no", "pmp": "yes" if has_pmp else "no"}
        config = self._folder / f"{router.name}.conf"
        config.write_text(_MINIUPNPD.format(uuid=uuid.uuid4(), folder=self._folder, lan=_LAN, **switches), "utf-8")
        command = (program, "-d", "-f", str(config), "-P", str(config.with_suffix(".pid")))
        self._start(router, command, lambda: (":5351" if has_pmp else ":1900") in router.run("ss", "-Hlun"))

    def _start(self, host: Host, command: tuple[str, ...], is_ready: Callable[[], bool]) -> None:
        """Run a daemon until its namespace is removed."""
        log = self._folder / f"{host.name}.log"
        with log.open("wb") as file:
            daemon = subprocess.Popen([*host.prefix, *command], stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        self._daemons.append(daemon)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not is_ready():
            if daemon.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{' '.join(command)} did not start: {log.read_text('utf-8')[-1000:]}")
            time.sleep(0.02)

    def _wait_for_daemons(self) -> None:
        for daemon in self._daemons:
            daemon.kill()
            daemon.wait()


@contextlib.contextmanager
def internet(round_trip_s: float = 0.04) -> Iterator[Internet]:
    """Yield an empty simulated internet, and kill all processes in it afterwards.

    Args:
        round_trip_s: The round-trip time between any two homes or public hosts. Hole punching needs a delay, so that
            the two SYNs can cross.

    Raises:
        NoMachinesError: If this machine lacks the required privileges, programs or kernel features.
    """
    if os.geteuid() != 0:
        raise NoMachinesError("needs root for network namespaces")
    if missing := [program for program in ("ip", "ss", "nft", "sysctl") if shutil.which(program) is None]:
        raise NoMachinesError(f"needs {', '.join(missing)} (iproute2, nftables, procps)")
    stack = contextlib.ExitStack()
    try:
        try:
            lab = Internet(stack, round_trip_s)
        except RuntimeError as error:
            raise NoMachinesError(f"needs network namespaces, IPv6 and TUN devices: {error}") from error
        yield lab
    finally:
        with signals_blocked():
            stack.close()


def _output(*command: str, stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout


def _networks(ip: Collection[int], prefix4: str, prefix6: str) -> tuple[str, str]:
    """Return the IPv4 and the IPv6 address prefix of a network; "" for a version that is not in `ip`."""
    return prefix4 if 4 in ip else "", prefix6 if 6 in ip else ""


def _addresses(networks: tuple[str, str], number: int) -> list[str]:
    return [prefix and f"{prefix}{number}" for prefix in networks]


def _bring_up(device: str, networks: tuple[str, str], number: int) -> list[str]:
    """Return commands that give a device the addresses that end in `number`."""
    addresses = zip(_addresses(networks, number), (24, 64), strict=True)
    return [*(f"address add {ip}/{bits} dev {device}" for ip, bits in addresses if ip), f"link set {device} up"]


def _connect_to_gateway(host: Host, gateway: Host, port: str, networks: tuple[str, str], number: int) -> None:
    """Connect the host's device `wan` to a new device of its gateway, whose addresses end in 1."""
    host.configure(
        f"link add wan type veth peer name {port} netns {gateway.name}",
        *_bring_up("wan", networks, number),
        *(f"route add default via {ip}" for ip in _addresses(networks, 1) if ip),
    )


def _connect_point_to_point(host: Host, gateway: Host, port: str, networks: tuple[str, str]) -> None:
    """Connect a host and its gateway by a point-to-point network."""
    _connect_to_gateway(host, gateway, port, networks, 2)
    gateway.configure(*_bring_up(port, networks, 1))


def _set_rules(router: Host, kind: str, protocols: Collection[str]) -> None:
    ignored = [f"udp dport 5351 @th,64,8 {byte} drop" for name, byte in _VERSION_BYTES.items() if name not in protocols]
    rules = _RULES.format(
        ignored="\n".join(ignored),
        unsolicited="meta l4proto tcp reject with tcp reset" if kind == "rst" else "drop",
        ports="fully-random" if kind == "random" else "",
    )
    router.run("nft", "-f", "-", stdin=rules)
