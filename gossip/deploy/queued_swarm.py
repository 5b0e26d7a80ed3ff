"""How the jobs of one swarm find each other in a cluster.

All jobs have one secret. From it they make the swarm's key and each node's key pair, so that every job knows all
others' public keys. Where they run is read from the run folders, if the jobs share a file system, and asked from the
batch system.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import socket
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from gossip.deploy.ssh.remote.files import read_json
from gossip.deploy.ssh.remote.forwarder import FORWARDER_FILE, ProxyClient, password_of
from gossip.deploy.ssh.rental import Queue
from gossip.errors import GossipError
from gossip.identity.owner import OwnerKey
from gossip.live.find_swarm import latest_of
from gossip.net.dialing import Detour
from gossip.net.security import KeyPair
from gossip.net.tickets import SEEDS_MAX, Ticket, mint, parse_ticket
from gossip.process.batch_systems import BatchJob, address_of
from gossip.runs.swarmfile import SwarmFile, read_swarm_file
from gossip.spec.addresses import joined

PROXY_WITHIN_S = 2.0  # for a connection to the login node


class JobPlace(msgspec.Struct, frozen=True, kw_only=True):
    """Where a node listens, and what it trains on."""

    port: int
    shard: int
    advertise: str = ""


class QueuedSwarm(msgspec.Struct, frozen=True, kw_only=True):
    """What a job is told: the line of JSON in its script. Secret."""

    name: str  # of the jobs
    queue: Queue
    python: str  # the word that calls it in the script
    secret: str  # 32 bytes, hex
    nodes: dict[int, JobPlace]  # by their numbers
    folder: str  # holds nodes/nK/run; made where it is missing
    files: dict[str, str]  # spec.toml, and recipe.toml beside it
    data_dir: str = ""
    ticket: str = ""  # of the swarm, if it began elsewhere

    def told(self) -> dict[str, Any]:
        """As plain data, for the script."""
        return msgspec.to_builtins(self, str_keys=True)

    def derived(self, what: str) -> bytes:
        """32 secret bytes for one purpose."""
        return hmac.digest(bytes.fromhex(self.secret), what.encode(), "sha256")

    @property
    def swarm_key(self) -> bytes:
        return self.derived("swarm")

    @property
    def owner_key(self) -> OwnerKey:
        """The owner's, if the experiment names no other."""
        return OwnerKey(self.derived("owner"))

    def keys(self, number: int) -> KeyPair:
        """A node's key pair."""
        return KeyPair.from_secret(self.derived(f"node {number}"))

    def run(self, number: int) -> Path:
        """A node's run folder."""
        return Path(self.folder, "nodes", f"n{number}", "run")


def way_in(swarm: QueuedSwarm, own: int, jobs: Mapping[int, BatchJob]) -> Ticket | None:
    """A ticket that names members which may be reached now; None where nobody is known.

    own: our number. jobs: those that wait or run, by their nodes' numbers.
    """
    files = dict(_swarm_files(swarm))
    given = parse_ticket(swarm.ticket) if swarm.ticket else None
    if given and not files:
        return given  # nobody here knows the swarm's key yet
    addresses: dict[bytes, str] = {}
    others = [job for number, job in jobs.items() if number != own and number in swarm.nodes and job.host]
    for job in sorted(others, key=lambda job: job.began)[:SEEDS_MAX]:
        told = files[job.number].address.split(",") if job.number in files else []
        by_queue = f"{address_of(swarm.queue.system, job.host)}:{swarm.nodes[job.number].port}"
        addresses[swarm.keys(job.number).public] = joined(dict.fromkeys([by_queue, *filter(None, told)]))
    for address, key in given.seeds if given else ():
        addresses.setdefault(key, address)
    for file in files.values():
        for endpoint in file.endpoints():
            addresses.setdefault(endpoint.key_bytes, endpoint.address)
    addresses.pop(swarm.keys(own).public, None)
    seeds = [(address, key) for key, address in addresses.items() if address][:SEEDS_MAX]
    if not seeds:
        return None
    if not files:
        return mint(swarm.swarm_key, seeds, now=time.time())
    latest = latest_of(files.values())
    return mint(latest.swarm_key_bytes, seeds, now=time.time(), swarm=bytes.fromhex(latest.swarm_id))


def detour_of(swarm: QueuedSwarm) -> Detour | None:
    """The way through the proxy on the login node, if we have one there and this machine reaches it."""
    known = read_json(Path(swarm.folder, FORWARDER_FILE))
    login = os.environ.get("SLURM_SUBMIT_HOST") or os.environ.get("PBS_O_HOST")
    for host in filter(None, [*known["hosts"], login] if known else []):
        with contextlib.suppress(OSError), socket.create_connection((host, known["port"]), PROXY_WITHIN_S) as tried:
            return Detour(ProxyClient(tried.getpeername()[0], known["port"], password_of(swarm.secret)).lead)
    return None


def is_first(swarm: QueuedSwarm, own: int, jobs: Mapping[int, BatchJob]) -> bool:
    """Whether no other job has run longer. Of those that began in the same second, the lowest number is first.

    Where the queue does not tell (jobs lacks our own), the swarm's lowest number is first.
    """
    running = {number: job.began for number, job in jobs.items() if not job.is_waiting}
    return own == (min(running, key=lambda n: (running[n], n)) if own in running else min(swarm.nodes))


def has_begun(swarm: QueuedSwarm) -> bool:
    """Whether a node that shares our folder is, or was, in the swarm."""
    return any(True for _ in _swarm_files(swarm))


def _swarm_files(swarm: QueuedSwarm) -> Iterator[tuple[int, SwarmFile]]:
    """What the nodes that share our folder know of the swarm, by their numbers."""
    for number in swarm.nodes:
        with contextlib.suppress(GossipError):
            if found := read_swarm_file(swarm.run(number)):
                yield number, found
