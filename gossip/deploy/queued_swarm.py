"""Lets the jobs of one swarm find each other in a cluster.

All jobs share one secret. From it they derive the swarm's key and each node's key pair, so every job knows the others'
public keys. Addresses come from the batch system and, if the jobs share a file system, from their run folders.
"""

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
from gossip.deploy.ssh.remote.forwarder import FORWARDER_FILE, ProxyClient, proxy_password
from gossip.deploy.ssh.rental import Queue
from gossip.errors import GossipError
from gossip.node.find_swarm import latest_swarm_file
from gossip.node.swarmfile import SwarmFile, read_swarm_file
from gossip.platforms.process.batch_systems import BatchJob, compute_node_address
from gossip.swarm.identity.owner import OwnerKey
from gossip.swarm.net.addresses import join_addresses
from gossip.swarm.net.dialing import Detour
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tickets import SEEDS_MAX, Ticket, mint, parse_ticket

PROXY_TIMEOUT_S = 2.0  # timeout for connecting to the proxy on the login node


class JobPlace(msgspec.Struct, frozen=True, kw_only=True):
    """Where a node listens, and what it trains on."""

    port: int
    shard: int
    advertise: str = ""  # the address that the node gives to its peers


class QueuedSwarm(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of a swarm's jobs, embedded as one line of JSON in the job script. Contains the secret."""

    name: str  # the job name, shared by all jobs
    queue: Queue
    python: str  # the Python executable, as written in the job script
    secret: str  # 32 bytes, hex
    nodes: dict[int, JobPlace]  # by node number
    folder: str  # contains each node's run folder, nodes/n<number>/run; created if it is missing
    files: dict[str, str]  # the contents of spec.toml and recipe.toml, by file name
    data_dir: str = ""
    ticket: str = ""  # a ticket to join with, if the swarm was founded outside the cluster
    command: tuple[str, ...] = ()  # a user's program, which runs in place of the built-in trainer
    owner: str = ""  # the public key of that program's owner

    def to_job_config(self) -> dict[str, Any]:
        """Return this configuration as JSON data for the job script."""
        return msgspec.to_builtins(self, str_keys=True)

    def derive_key(self, purpose: str) -> bytes:
        """Derive a 32-byte key for one purpose from the shared secret."""
        return hmac.digest(bytes.fromhex(self.secret), purpose.encode(), "sha256")

    @property
    def swarm_key(self) -> bytes:
        return self.derive_key("swarm")

    @property
    def owner_key(self) -> OwnerKey:
        """The owner's key, used if the experiment names no other owner."""
        return OwnerKey(self.derive_key("owner"))

    def keys(self, number: int) -> KeyPair:
        """Return a node's key pair."""
        return KeyPair.from_secret(self.derive_key(f"node {number}"))

    def run_folder(self, number: int) -> Path:
        """Return a node's run folder."""
        return Path(self.folder, "nodes", f"n{number}", "run")


def ticket_for_job(swarm: QueuedSwarm, node_number: int, jobs: Mapping[int, BatchJob]) -> Ticket | None:
    """Return a ticket that lists the members which may be reachable now, or None if none is known.

    Args:
        swarm: The jobs' configuration.
        node_number: The number of this job's node.
        jobs: The pending and running jobs, by node number.
    """
    files = dict(_swarm_files(swarm))
    external_ticket = parse_ticket(swarm.ticket) if swarm.ticket else None
    if external_ticket and not files:
        return external_ticket  # issuing a ticket needs the swarm's key, which is unknown until a job has joined
    if swarm.command and not files:
        return None  # a program's swarm has a key of its own
    addresses: dict[bytes, str] = {}  # a member's public key -> its addresses
    others = [job for number, job in jobs.items() if number != node_number and number in swarm.nodes and job.host]
    for job in sorted(others, key=lambda job: job.began)[:SEEDS_MAX]:
        advertised = files[job.number].address.split(",") if job.number in files else []
        queue_address = f"{compute_node_address(swarm.queue.system, job.host)}:{swarm.nodes[job.number].port}"
        addresses[swarm.keys(job.number).public] = join_addresses(
            dict.fromkeys([queue_address, *filter(None, advertised)])
        )
    for address, key in external_ticket.seeds if external_ticket else ():
        addresses.setdefault(key, address)
    for file in files.values():
        for endpoint in file.endpoints():
            addresses.setdefault(endpoint.key_bytes, endpoint.address)
    addresses.pop(swarm.keys(node_number).public, None)
    seeds = [(address, key) for key, address in addresses.items() if address][:SEEDS_MAX]
    if not seeds:
        return None
    if not files:
        return mint(swarm.swarm_key, seeds, now=time.time())
    latest = latest_swarm_file(files.values())
    return mint(latest.swarm_key_bytes, seeds, now=time.time(), swarm=bytes.fromhex(latest.swarm_id))


def find_proxy_detour(swarm: QueuedSwarm) -> Detour | None:
    """Return a route through the login node's proxy, or None if there is no proxy that this machine can reach."""
    proxy = read_json(Path(swarm.folder, FORWARDER_FILE))
    login_host = os.environ.get("SLURM_SUBMIT_HOST") or os.environ.get("PBS_O_HOST")
    for host in filter(None, [*proxy["hosts"], login_host] if proxy else []):
        with (
            contextlib.suppress(OSError),
            socket.create_connection((host, proxy["port"]), PROXY_TIMEOUT_S) as connection,
        ):
            return Detour(
                ProxyClient(connection.getpeername()[0], proxy["port"], proxy_password(swarm.secret)).forward_port
            )
    return None


def is_oldest_job(swarm: QueuedSwarm, node_number: int, jobs: Mapping[int, BatchJob]) -> bool:
    """Return whether this is the oldest running job. Ties within one second go to the lowest node number.

    If `jobs` does not list this job as running, the swarm's lowest node number counts as the oldest.
    """
    start_times = {number: job.began for number, job in jobs.items() if not job.is_waiting}
    return node_number == (
        min(start_times, key=lambda n: (start_times[n], n)) if node_number in start_times else min(swarm.nodes)
    )


def swarm_has_started(swarm: QueuedSwarm) -> bool:
    """Return whether any node that shares this job's folder has ever been a member of the swarm."""
    return any(True for _ in _swarm_files(swarm))


def _swarm_files(swarm: QueuedSwarm) -> Iterator[tuple[int, SwarmFile]]:
    """Yield the node number and the swarm.json of each node that shares this job's folder."""
    for number in swarm.nodes:
        with contextlib.suppress(GossipError):
            if swarm_file := read_swarm_file(swarm.run_folder(number)):
                yield number, swarm_file
