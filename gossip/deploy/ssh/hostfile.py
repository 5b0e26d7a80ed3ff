"""Reads a hostfile: the machines of a deployment, one host per line.

    lab1                                    # an alias from your ssh config, a host name or an IP address
    ada@lab2  slots=2                       # two nodes there
    lab3:2222 advertise=203.0.113.5:7700    # another ssh port, and a public address for its nodes
    clinic data=~/scans                     # trains on a folder of its own
    aws:eu-central-1 count=4 type=c7a.xlarge spot hours=6    # machines to rent: each becomes a host
    slurm:login.uni.edu count=16 partition=cpu hours=4       # a cluster's login machine: submits 16 jobs of one node

It also accepts what people paste: ssh://ada@lab2:2222, commas between words, spaces around "=", options in any case.
This module handles text only; it does not resolve host names.
"""

import ipaddress
import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from gossip.deploy.clouds import CLOUDS
from gossip.deploy.ssh.rental import (
    FLAGS,
    PROVIDER_OPTIONS,
    QUEUES,
    Queue,
    Rental,
    parse_positive_int,
    read_queue,
    read_rental,
    split_options,
)
from gossip.errors import SpecError
from gossip.swarm.net.addresses import is_address
from gossip.util.text import TEXT_BYTES_MAX, decode
from gossip.util.units import format_bytes

SLOTS_MAX = 64
HOSTS_MAX = 256
LISTEN_PORT = 7700
# Both texts are used in error messages. PROVIDER_SYNTAX lists how a cloud or cluster line may begin.
PROVIDER_SYNTAX = " ".join(
    [*(f"{name}:{cloud.place_term.upper()}" for name, cloud in CLOUDS.items()), *(f"{name}:HOST" for name in QUEUES)]
)
HOST_LINE_SYNTAX = (
    "HOST or USER@HOST, then any of slots=N port=N listen=PORT advertise=HOST[:PORT] data=FOLDER python=COMMAND price=N"
)

# A target becomes a word of ssh's command line. So it must not look like an option, or contain anything that a shell or
# ssh would interpret.
_TARGET = re.compile(
    r"(?:(?P<user>[A-Za-z0-9_][A-Za-z0-9._@+-]{0,63})@)?"  # directory services may use names like ada@uni.example
    r"(?P<host>[A-Za-z0-9](?:[A-Za-z0-9._-]{0,252}[A-Za-z0-9])?|\[[0-9A-Fa-f:.]+\]|[0-9A-Fa-f]*(?::[0-9A-Fa-f.]*){2,})"
    r"\.?(?::(?P<port>[0-9]{1,5}))?",
    re.ASCII,
)
_PYTHON = re.compile(r"(?:\$HOME/|\$\{HOME\}/)?[A-Za-z0-9._~/@+=,-]+", re.ASCII)
_PATH = re.compile(r"[\w.~/@+=,:()-]+")
_HOST_OPTIONS = ("slots", "port", "listen", "advertise", "data", "python", "price")
# Matches a cloud or queue line, such as gcp:europe-west4-a. It does not match gcp:22, which is port 22 of a host "gcp".
_CLOUD_OR_QUEUE_TARGET = re.compile(rf"({'|'.join([*CLOUDS, *QUEUES])}):(?![0-9]+$)(.+)", re.IGNORECASE)
# Typographic hyphens and quotation marks, which word processors and web pages use instead of the plain ones.
_TO_ASCII = str.maketrans(dict.fromkeys("\u2010\u2011\u2012\u2013\u2212", "-") | dict.fromkeys("“”„‘’", '"'))
# A comma or semicolon separates words only before a space, the line's end or an option. Otherwise it may be in a path.
_SEPARATOR = re.compile(rf"[,;](?=\s|$|(?:{'|'.join([*_HOST_OPTIONS, *PROVIDER_OPTIONS])})\s*=)", re.IGNORECASE)


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """A machine to reach by ssh, and the nodes that it runs."""

    target: str  # HOST or USER@HOST, for ssh; only a display name for a rented machine
    slots: int = 1  # number of nodes
    port: int = 0  # ssh port; 0 leaves it to the ssh config
    listen: int = LISTEN_PORT  # the first node's port; each further node has the next one
    advertise: str = ""  # HOST or HOST:PORT; "" lets each node find its own address
    data: str = ""  # the folder on the host that holds the training data; "" uses --data-dir
    python: str = ""  # "" uses --python
    price: float = 0.0  # hourly price in any currency; 0 if not given
    rental: Rental | None = None  # a machine to rent
    queue: Queue | None = None  # if set, the host is a cluster's login machine, and each node runs as a batch job
    ssh_options: tuple[str, ...] = ()  # `ssh -o` options for a rented machine; () while it does not exist

    @property
    def name(self) -> str:
        """The host without its user."""
        return self.target.rpartition("@")[2]

    @property
    def label(self) -> str:
        """A folder name that is unique in the hostfile. Machines may share a home folder, so each needs its own."""
        port = f"+{self.port}" if self.port else ""
        system = f"{self.queue.system}_" if self.queue else ""
        return re.sub(r"[^A-Za-z0-9._@+-]", "_", system + self.target + port)

    def node_config(self, slot: int, shard: int) -> dict[str, Any]:
        """Return the port, shard and address of the node in this slot: a `JobPlace` as JSON data."""
        return {"port": self.listen + slot, "shard": shard, "advertise": self.advertised_address(slot)}

    def advertised_address(self, slot: int) -> str:
        """Return the advertised HOST:PORT of the node in this slot; "" if none was given."""
        if not self.advertise:
            return ""
        if is_address(self.advertise):
            host, _, port = self.advertise.rpartition(":")
            return f"{host}:{int(port) + slot}"
        return f"{self.advertise}:{self.listen + slot}"


def read_hostfile(path: Path) -> list[Host]:
    """Read a hostfile and return its hosts in order. Raises SpecError with the file name and line number."""
    try:
        if path.stat().st_size > TEXT_BYTES_MAX:
            raise SpecError(f"{path}: more than {format_bytes(TEXT_BYTES_MAX)}; expected a text file, one host a line")
        data = path.read_bytes()
    except OSError as error:
        raise SpecError(
            f"{path}: cannot read the hostfile ({error.strerror}); expected a text file, one host a line"
        ) from error
    return parse_hostfile(decode(data, "replace"), str(path))  # comments may be in any code page


def parse_hostfile(text: str, source: str) -> list[Host]:
    """Parse a hostfile's text and return its hosts in order. Raises SpecError with `source` and the line number."""
    hosts: list[Host] = []
    line_numbers: dict[str, int] = {}
    for number, line in enumerate(text.split("\n"), 1):
        content = line.partition("#")[0]
        if "\ufffd" in content:
            raise SpecError(f"{source}:{number}: this line is not in UTF-8; save the file as UTF-8")
        if not split_host_line(content):
            continue
        for host in parse_line([content], f"{source}:{number}", hosts):
            machine = host.label.lower()  # the case of a host name does not matter
            if machine in line_numbers:
                option_name = "count" if host.queue else "slots"
                raise SpecError(
                    f"{source}:{number}: {host.target} is on line {line_numbers[machine]} already; "
                    f"for more nodes there: {option_name}=N"
                )
            line_numbers[machine] = number
            hosts.append(host)
    if not 1 <= len(hosts) <= HOSTS_MAX:
        raise SpecError(f"{source}: holds {len(hosts)} hosts, expected 1 to {HOSTS_MAX}; a line is {HOST_LINE_SYNTAX}")
    return hosts


def split_host_line(line: str) -> list[str]:
    """Split a line into HOST and KEY=VALUE words, whatever separates them, and remove invisible characters."""
    visible = "".join(character for character in line.translate(_TO_ASCII) if unicodedata.category(character) != "Cf")
    spaced = " ".join(visible.split())  # collapse spaces, so that the patterns below take linear time
    return re.sub(" ?= ?", "=", " ".join(_SEPARATOR.sub(" ", spaced).split())).split()


def parse_line(words: list[str], location: str, known_hosts: Sequence[Host] = ()) -> list[Host]:
    """Parse one hostfile line. A cloud line gives one host per rented machine, and any other line gives one host.

    Args:
        words: The text of the line, whole or split.
        location: The prefix of error messages, such as "hosts.txt:3".
        known_hosts: The deployment's hosts so far. Rented machines in the same zone or region get the next numbers.

    Raises:
        SpecError: If the line is invalid.
    """
    first, *others = split_host_line(" ".join(words)) or [""]
    match = _CLOUD_OR_QUEUE_TARGET.fullmatch(first)
    if match is None:
        return [parse_host(words, location)]
    kind = match[1].lower()
    place = match[2]
    provider_options, host_options = split_options(kind, others, location)
    count = parse_positive_int("count", provider_options.pop("count", "1"), HOSTS_MAX, location)
    if kind in QUEUES:
        host = parse_host([place, f"slots={min(count, SLOTS_MAX)}", *host_options], location)
        return [msgspec.structs.replace(host, slots=count, queue=read_queue(kind, provider_options, location))]
    rental = read_rental(kind, place, provider_options, location)
    name = f"{kind}-{rental.place}"
    existing_count = sum(host.rental is not None and host.target.startswith(f"{name}-") for host in known_hosts)
    host = parse_host([name, *host_options], location)
    return [
        msgspec.structs.replace(host, target=f"{name}-{existing_count + number}", rental=rental)
        for number in range(count)
    ]


def parse_host(words: list[str], location: str) -> Host:
    """Return the host that a line's words describe. Raises SpecError, which begins with `location`."""
    target, *options = split_host_line(" ".join(words)) or [""]
    fields = _parse_target(target, location)
    for word in options:
        key, equals, value = word.partition("=")
        key = key.lower()
        if not equals or key not in _HOST_OPTIONS:
            hint = f" goes with {PROVIDER_SYNTAX} only" if key in (*PROVIDER_OPTIONS, *FLAGS) else ""
            raise SpecError(f"{location}: {word!r}{hint}: expected {HOST_LINE_SYNTAX}")
        if key in fields:
            raise SpecError(f"{location}: {key} is given twice; keep one")
        fields[key] = _parse_value(key, re.sub(r"""^(["'])(.*)\1$""", r"\2", value), location)
    host = Host(**fields)
    if host.listen + host.slots - 1 > 65_535:
        raise SpecError(
            f"{location}: {host.slots} nodes from port {host.listen} on end above 65535; choose a lower listen="
        )
    last_address = host.advertised_address(host.slots - 1)
    if last_address and not is_address(last_address):
        raise SpecError(f"{location}: advertise={host.advertise}: expected HOST or HOST:PORT")
    return host


def _parse_target(word: str, location: str) -> dict[str, Any]:
    """Return the fields target and port of `Host` from [ssh://][USER@]HOST[:PORT]. Raises SpecError."""
    text = re.sub(r"^ssh://([^/]*)/?$", r"\1", word, flags=re.IGNORECASE)
    match = _TARGET.fullmatch(text)
    if match is None:
        if re.fullmatch(r"[A-Za-z]+:(?![0-9:/~]).*", text):
            raise SpecError(
                f"{location}: {word!r} is not a host; expected HOST or HOST:PORT, or one of {PROVIDER_SYNTAX}"
            )
        path = re.fullmatch(r"([^/:]+):?[/~](?!/).*", text)
        advice = f"; leave the path out: {path[1]}" if path and _TARGET.fullmatch(path[1]) else ""
        raise SpecError(f"{location}: {word!r} is not a host{advice}; expected {HOST_LINE_SYNTAX}")
    name = match["host"].strip("[]")
    if ":" in name and not _is_ipv6(name):
        raise SpecError(
            f"{location}: {word!r} is not a host: {name} is not an IPv6 address; expected {HOST_LINE_SYNTAX}"
        )
    fields: dict[str, Any] = {"target": f"{match['user']}@{name}" if match["user"] else name}
    if match["port"]:
        fields["port"] = parse_positive_int("port", match["port"], 65_535, location)
    return fields


def _is_ipv6(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).version == 6
    except ValueError:
        return False


def _parse_value(key: str, value: str, location: str) -> Any:
    match key:
        case "slots":
            return parse_positive_int(key, value, SLOTS_MAX, location)
        case "port" | "listen":
            return parse_positive_int(key, value, 65_535, location)
        case "advertise":
            address = f"[{value}]" if _is_ipv6(value) else value.removesuffix(".")
            if not (is_address(address) or is_address(f"{address}:1")):
                raise SpecError(f"{location}: advertise={value}: expected HOST or HOST:PORT")
            return address
        case "price":
            if not re.fullmatch(r"[0-9]{1,4}([.][0-9]{1,6})?", value, re.ASCII):
                raise SpecError(f"{location}: price={value}: expected the price of an hour, like price=0.12")
            return float(value)
        case "data" if not _PATH.fullmatch(value) or value.startswith("-"):
            raise SpecError(f"{location}: data={value}: expected a folder's path without spaces, like ~/scans")
        case "python" if not _PYTHON.fullmatch(value):
            raise SpecError(f"{location}: python={value}: expected a command's name or path, like ~/env/bin/python")
    return value
