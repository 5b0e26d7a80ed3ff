"""Checks and normalises addresses: HOST:PORT for a node that others dial, tcp://HOST:PORT to listen at.

A node may be reachable at several addresses: they are separated by commas, the best first. This module handles text
only; no name is looked up.
"""

import re
from collections.abc import Iterable

from gossip.errors import SpecError
from gossip.swarm.protocol.connections import targets
from gossip.swarm.protocol.connections.targets import parse_ip_address
from gossip.swarm.protocol.interface.messages import ADDRESS_CHARS_MAX
from gossip.swarm.protocol.interface.routes import meeting_point_address, parse_meeting_point

# The maximum number of addresses per node. Their combined length is also limited, to ADDRESS_CHARS_MAX characters.
ADDRESSES_MAX = 4
# The maximum number of meeting points per node. Each meeting point counts as one of the node's addresses.
MEETING_POINTS_MAX = ADDRESSES_MAX - 1
# The default port of a meeting point.
MEETING_PORT = 7701
# Used in place of an address by a node that makes outgoing connections but accepts no incoming connections.
NONE = "none"
# Each *_EXPECTED text completes an error message after the word "expected".
ADDRESS_EXPECTED = (
    f"HOST:PORT of at most {ADDRESS_CHARS_MAX} characters, like 192.0.2.7:7700 or [2001:db8::7]:7700, "
    "with a port from 1 to 65535"
)
ADVERTISE_EXPECTED = (
    f'{ADDRESS_EXPECTED}; up to {ADDRESSES_MAX} of them with commas between; or "{NONE}" for a node that only dials out'
)
ENDPOINT_EXPECTED = "tcp://HOST:PORT, like tcp://0.0.0.0:7700 or tcp://[::1]:7700, with a port from 0 to 65535"
# The end of a message that advises the user how to make a node reachable from outside its local network.
REACHABILITY_ADVICE = (
    "--open-port or --meet HOST (a public machine that runs `gossip meet`), or forward a fixed port to it and add "
    "--listen PORT --advertise ROUTER:PORT; then use its new ticket"
)

# Addresses come from peers and tickets too. Only a host name or IP address and a port may reach libzmq, whose own
# syntax also has wildcards, interface names and "source;destination".
_HOST = r"\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?"
_ADDRESS = re.compile(rf"(?P<host>{_HOST}):(?P<port>[0-9]{{1,5}})", re.ASCII)
# A link-local IPv6 address needs its interface after a "%". Interface names are valid on this machine only, so they
# are accepted where a node listens, and nowhere else.
_IPV6_WITH_INTERFACE = r"\[[0-9A-Fa-f:.]+%[A-Za-z0-9._-]+\]"
_ENDPOINT = re.compile(rf"tcp://(?P<host>\*|{_IPV6_WITH_INTERFACE}|{_HOST}):(?P<port>[0-9]{{1,5}})", re.ASCII)
_PORT = re.compile(r":?[0-9]{1,5}", re.ASCII)
_PORT_MAX = 65_535
_PRIVATE_DOMAINS = (".local", ".home.arpa", ".internal", ".lan", ".localdomain", ".fritz.box")


def is_address(text: str) -> bool:
    """Return whether `text` has the form HOST:PORT, with an IPv6 host in brackets."""
    match = _ADDRESS.fullmatch(text) if len(text) <= ADDRESS_CHARS_MAX else None
    return match is not None and 1 <= int(match["port"]) <= _PORT_MAX


def are_addresses(text: str) -> bool:
    """Whether `text` is 1 to ADDRESSES_MAX addresses, separated by commas, ADDRESS_CHARS_MAX characters at most."""
    parts = text.split(",")
    return len(text) <= ADDRESS_CHARS_MAX and len(parts) <= ADDRESSES_MAX and all(map(is_address, parts))


def join_addresses(addresses: Iterable[str]) -> str:
    """Join addresses with commas, skipping any that would exceed a node's limits on count and length."""
    selected: list[str] = []
    for address in addresses:
        if len(selected) < ADDRESSES_MAX and len(",".join([*selected, address])) <= ADDRESS_CHARS_MAX:
            selected.append(address)
    return ",".join(selected)


def with_meeting_points(addresses: str, points: Iterable[str]) -> str:
    """Append relayed addresses for the meeting points. If space runs out, drop the last direct addresses."""
    relayed = join_addresses(map(meeting_point_address, points))
    selected = (
        join_addresses(filter(None, [*relayed.split(","), *addresses.split(",")]))
        .removeprefix(relayed)
        .removeprefix(",")
    )
    return ",".join(filter(None, (selected, relayed)))


def normalise_addresses(text: str) -> str:
    """Normalise addresses that a user typed: "tcp://Host:7700/" becomes "host:7700".

    Text that is not a list of addresses is returned unchanged.
    """
    normalised = ",".join(map(_normalise_address, text.split(",")))
    return normalised if normalised == NONE or are_addresses(normalised) else text


def normalise_meeting_points(values: str | Iterable[str], option: str = "--meet") -> tuple[str, ...]:
    """Normalise a list or comma-separated text of meeting points to HOST:PORT, or ("none",). Raises SpecError.

    `option` is the option's name for error messages.
    """
    texts = list(values) if isinstance(values, Iterable) and not isinstance(values, str) else [values]
    entries = [part.strip() for text in texts for part in str(text).split(",") if part.strip()]
    if [text.lower() for text in entries] == [NONE]:
        return (NONE,)
    points = tuple(dict.fromkeys(_normalise_meeting_point(text, option) for text in entries))
    if len(points) > MEETING_POINTS_MAX:
        raise SpecError(f"{option}: {len(points)} meeting points; expected {MEETING_POINTS_MAX} at most")
    if len(",".join(map(meeting_point_address, points))) > ADDRESS_CHARS_MAX:
        raise SpecError(
            f"{option}: these names are too long for a ticket; give fewer meeting points, or use IP addresses"
        )
    return points


def _normalise_meeting_point(text: str, option: str) -> str:
    host_port = _strip_url_syntax(text)
    if parse_ip_address(f"{host_port}:0") is not None and ":" in host_port:  # an IPv6 address without a port
        host_port = f"[{host_port.strip('[]')}]"
    point = _normalise_address(host_port if re.search(r":[^]]*$", host_port) else f"{host_port}:{MEETING_PORT}")
    host = point.rpartition(":")[0]
    looks_like_ip = host.startswith("[") or host.replace(".", "").isdigit()
    ip = parse_ip_address(point)
    if (
        not is_address(point)
        or host == NONE
        or (looks_like_ip and (ip is None or ip.is_unspecified or ip.is_multicast))
    ):
        raise SpecError(
            f"{option} {text[:80]!r}: expected HOST or HOST:PORT of a machine that runs `gossip meet`, like "
            f'meet.example.org or [2001:db8::7]:{MEETING_PORT}; or "{NONE}" alone'
        )
    if ip is None:
        return point
    return f"{ip if ip.version == 4 else f'[{ip}]'}:{point.rpartition(':')[2]}"


def is_loopback(address: str) -> bool:
    """Return whether HOST:PORT works on one machine only."""
    ip = parse_ip_address(address)
    return ip.is_loopback if ip is not None else f".{_host_of(address)}".endswith(".localhost")


def is_private(address: str) -> bool:
    """Return whether HOST:PORT works only inside one network or machine. A relayed address is judged by its relay."""
    address = parse_meeting_point(address) or address
    return targets.is_local(address) or targets.is_private(address) or _host_of(address).endswith(_PRIVATE_DOMAINS)


def are_lan_only(addresses: Iterable[str]) -> bool:
    """Return whether all members are reachable only from their LAN. False if all use loopback addresses.

    A member that has a private address and a global IPv6 address still counts as LAN-only, because home routers block
    incoming IPv6 connections (RFC 6092).
    """
    members = [address_list.split(",") for address_list in addresses if address_list]
    is_single_machine = all(
        is_loopback(parse_meeting_point(address) or address)
        for member_addresses in members
        for address in member_addresses
    )
    return not is_single_machine and all(
        any(map(is_private, member_addresses))
        and all(is_private(address) or address.startswith("[") for address in member_addresses)
        for member_addresses in members
    )


def ipv6_caveat(addresses: Iterable[str]) -> str:
    """Return a caveat for the LAN-only warning if a member has a global address, else ""."""
    has_global = not all(map(is_private, filter(None, ",".join(addresses).split(","))))
    return " (unless the router lets IPv6 connections in, which home routers rarely do)" if has_global else ""


def _host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]").partition("%")[0].lower()


def normalise_endpoint(text: str) -> str:
    """Normalise an endpoint to tcp://HOST:PORT. A port alone means every address of the machine.

    Text that is not an endpoint is returned unchanged.
    """
    host_port = _strip_url_syntax(text)
    if host_port.lower() == NONE:
        return NONE
    normalised = f"tcp://*:{host_port.removeprefix(':')}" if _PORT.fullmatch(host_port) else f"tcp://{host_port}"
    return normalised if is_endpoint(normalised) else text


def _normalise_address(text: str) -> str:
    host, colon, port = _strip_url_syntax(text).lower().rpartition(":")
    if host.startswith("["):
        host = re.sub(r"%[^]]*", "", host)  # the interface, whose name is valid on this machine only
    return f"{host.removesuffix('.')}{colon}{port}"


def _strip_url_syntax(text: str) -> str:
    """Strip spaces, a URL scheme and a trailing slash from a pasted address."""
    return re.sub(r"^(tcp|https?)://", "", text.strip(), flags=re.IGNORECASE).removesuffix("/")


def is_advertisable(text: str) -> bool:
    """Return whether `text` is a valid value for --advertise."""
    normalised = normalise_addresses(text)
    return normalised == NONE or are_addresses(normalised)


def is_listenable(text: str) -> bool:
    """Return whether `text` is a valid value for --listen."""
    normalised = normalise_endpoint(text)
    return normalised == NONE or is_endpoint(normalised)


def is_endpoint(text: str) -> bool:
    """Return whether `text` has the form tcp://HOST:PORT. Port 0 selects any free port.

    The port's range is checked here, because libzmq would silently wrap a number such as 99999 to a different port.
    """
    match = _ENDPOINT.fullmatch(text) if len(text) <= len("tcp://") + ADDRESS_CHARS_MAX else None
    return match is not None and int(match["port"]) <= _PORT_MAX
