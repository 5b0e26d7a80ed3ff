"""Finds a swarm's members from a command-line argument: a run's folder, a member's address, a ticket, or nothing.

A ticket's permit is derived from the swarm's secret key, which is replaced whenever a member is banned.
"""

import contextlib
import os
import re
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from gossip.errors import GossipError, NetworkError, SpecError
from gossip.node.folder import RunFolder, start_time
from gossip.node.run_row import read_object
from gossip.node.swarmfile import ENDPOINTS_MAX, Endpoint, SwarmFile, read_swarm_file
from gossip.swarm.net.addresses import are_lan_only, is_address, normalise_addresses
from gossip.swarm.net.security import Permit, mint_permit
from gossip.swarm.net.tickets import SEEDS_MAX, Ticket, mint, parse_ticket
from gossip.swarm.protocol.interface.routes import parse_meeting_point

RUNS = Path("runs")
PERMIT_VALIDITY_S = 600.0  # validity of a permit made with a run folder's swarm key
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "[::1]")  # matched by port alone, since local nodes advertise other addresses
# Matches 40 base32 characters, more than any ordinary word has. An email client may have inserted line breaks and ">"
# between them.
_TICKET_PATTERN = re.compile(r"(?:[A-Za-z2-7][\s>=]*){40}")


@dataclass(frozen=True, slots=True)
class FoundSwarm:
    """How to connect to a swarm, and the run's folder if this machine has it."""

    permit: Permit | None  # None if the run's folder has no swarm.json
    endpoints: tuple[tuple[str, bytes], ...]  # (comma-separated HOST:PORT addresses, public key), in dialing order
    run: RunFolder | None
    swarm_id: bytes = b""  # b"" if it can be derived from the swarm key

    def reloaded(self) -> FoundSwarm:
        """Read the run folder again, if there is one, since a ban may have invalidated the permit."""
        return self if self.run is None else swarm_of_run(self.run)

    def join_command(self, ticket: str) -> str:
        """Return the command that joins with `ticket`. Without the run's folder, it is that of the built-in trainer."""
        if self.run is not None and self.run.description().is_program:
            return f"gossip run --join {ticket} -- COMMAND"
        return f"gossip node --join {ticket}"


def find_swarm(target: str) -> FoundSwarm:
    """Find out how to connect to the swarm that the user has named.

    Args:
        target: A run's folder or its name under runs/, a member's HOST:PORT, a ticket, or "" for the newest run.

    Raises:
        GossipError: If `target` does not identify a swarm.
    """
    if not target:
        return swarm_of_run(newest_run())
    # Path.is_dir is avoided because it raises an error for a name as long as a ticket.
    is_folder = any(map(os.path.isdir, (target, str(RUNS / target))))
    if is_address(address := normalise_addresses(target)) and not is_folder:
        return _find_by_address(address)
    if _TICKET_PATTERN.search(target) and not is_folder:
        ticket = parse_ticket(target)
        return FoundSwarm(ticket.permit, ticket.seeds, None, ticket.swarm_id)
    return swarm_of_run(RunFolder.open(target))


def swarm_of_run(run: RunFolder) -> FoundSwarm:
    """Create a permit and list the known members, from the swarm.json files of a run and its nodes.

    Raises:
        SpecError: If one of the files is invalid.
    """
    files = swarm_files(run)
    if not files:
        return FoundSwarm(None, (), run)
    # This machine's own nodes first: they are the likeliest to be reached.
    local_nodes = [(file.address, bytes.fromhex(file.key)) for file in files]
    known_members = [(endpoint.address, endpoint.key_bytes) for file in files for endpoint in file.endpoints()]
    # List public addresses first, because a ticket has room for only a few members.
    known_members.sort(key=lambda member: are_lan_only([member[0]]))
    endpoints: dict[bytes, str] = {}
    for address, key in (*local_nodes, *known_members):
        if address:
            endpoints.setdefault(key, address)
    latest = latest_swarm_file(files)
    return FoundSwarm(
        mint_permit(latest.swarm_key_bytes, valid_for_s=PERMIT_VALIDITY_S, now=time.time()),
        tuple((address, key) for key, address in endpoints.items()),
        run,
        bytes.fromhex(latest.swarm_id),
    )


def mint_run_ticket(run: RunFolder, endpoints: Sequence[tuple[str, bytes]], valid_s: float, now: float) -> Ticket:
    """Create a ticket with the latest swarm key in a run's folder.

    Args:
        run: The run's folder.
        endpoints: (address, key) of the members to list, best first.
        valid_s: The ticket's lifetime in seconds.
        now: The current Unix time.
    """
    latest = latest_swarm_file(swarm_files(run))
    return mint(latest.swarm_key_bytes, endpoints[:SEEDS_MAX], valid_s, now=now, swarm=bytes.fromhex(latest.swarm_id))


def latest_swarm_file(files: Iterable[SwarmFile]) -> SwarmFile:
    """Return the file with the newest swarm key. A node that stopped before a ban has only an earlier key."""
    # `began` is the sequence number of the ban that introduced the key.
    return max(files, key=lambda file: file.history.began)


def with_known_members(ticket: Ticket, *roots: Path) -> Ticket:
    """Extend a ticket with the members that are recorded in local run folders, since its own members may have left.

    Args:
        ticket: The ticket to extend.
        *roots: The folders in which to look for runs of the same swarm.
    """
    endpoints = {key: address for address, key in ticket.seeds}
    for folder in dict.fromkeys(file.parent for root in roots for file in sorted(root.glob("*/swarm.json"))):
        with contextlib.suppress(GossipError, OSError):  # the folder is damaged, or belongs to another user
            swarm_file = read_swarm_file(folder)
            if swarm_file is not None and swarm_file.swarm_id == ticket.swarm_id.hex():
                local_node = (Endpoint(swarm_file.address, swarm_file.key),) if swarm_file.address else ()
                for endpoint in (*local_node, *swarm_file.endpoints()):
                    endpoints.setdefault(endpoint.key_bytes, endpoint.address)
    return replace(ticket, seeds=tuple((address, key) for key, address in endpoints.items())[:ENDPOINTS_MAX])


def newest_run() -> RunFolder:
    """Return the most recently started run under runs/. Raises SpecError if there is none."""
    for folder in _run_folders_newest_first():
        return RunFolder(folder)
    raise SpecError(f"no run under {RUNS}/; expected a run's folder, HOST:PORT of a member, or a ticket")


def _run_folders_newest_first() -> list[Path]:
    began = {path.parent: start_time(path.parent, read_object(path)) for path in RUNS.glob("*/run.json")}
    return sorted(began, key=began.__getitem__, reverse=True)


def swarm_files(run: RunFolder) -> list[SwarmFile]:
    """Return the run's own swarm.json, and those of the nodes that a launcher started in it. Raises SpecError."""
    return [swarm_file for folder in run.with_nodes() if (swarm_file := read_swarm_file(folder)) is not None]


def _find_by_address(address: str) -> FoundSwarm:
    """Return the swarm of the member at `address`. A run folder on this machine must list that member's public key.

    Raises GossipError.
    """
    host, _, port = address.rpartition(":")
    for folder in _run_folders_newest_first():
        try:
            swarm = swarm_of_run(RunFolder(folder))
            local_addresses = [file.address for file in swarm_files(RunFolder(folder))] if host in _LOCAL_HOSTS else []
        except GossipError:
            continue  # a damaged run must not end the search
        # endpoint[0] holds a member's comma-separated addresses.
        matches = [endpoint for endpoint in swarm.endpoints if address in endpoint[0].lower().split(",")]
        matches += [
            endpoint for endpoint in swarm.endpoints if endpoint[0] in local_addresses and _has_port(endpoint[0], port)
        ]
        if matches:
            return replace(swarm, endpoints=tuple(dict.fromkeys([*matches, *swarm.endpoints])))
    raise NetworkError(f"{address}: no run under {RUNS}/ knows a member there; give the run's folder, or a ticket")


def _has_port(addresses: str, port: str) -> bool:
    """Return whether one of these addresses has `port`, not counting addresses of meeting points."""
    return any(address.endswith(f":{port}") and not parse_meeting_point(address) for address in addresses.split(","))
