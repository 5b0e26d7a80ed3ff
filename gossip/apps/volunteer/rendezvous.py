"""Keeps a publicly listed run joinable after its original members have left.

The members whose addresses are in a ticket may leave, so nodes also report their current addresses to the directory.
"""

import contextlib
import random
from dataclasses import replace
from pathlib import Path

from gossip.apps.directory.client import contacts, is_url
from gossip.apps.directory.contacts import Contact
from gossip.apps.directory.entry import experiment_digest
from gossip.apps.volunteer.runs import OpenRun
from gossip.errors import GossipError
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import read_swarm_file
from gossip.swarm.net.tickets import SEEDS_MAX, parse_ticket
from gossip.util.strict_json import parse_json


def report(address: str, key: str, run: OpenRun, run_dir: Path) -> None:
    """Report the address of the node in `run_dir` to the directory at `address`, if the node is reachable.

    `key` is the directory's access key. This call may block on the network.
    """
    # Ignore failures: a directory hosted as a static site accepts no reports, and the run works without them.
    with contextlib.suppress(GossipError, ValueError):
        swarm = read_swarm_file(run_dir)
        if swarm is not None and swarm.address:
            contacts(address, run.entry_id, key, [Contact(swarm.address, swarm.key)])


def with_reported_contacts(address: str, key: str, run: OpenRun) -> OpenRun:
    """Return the run with the addresses in its ticket replaced by recently reported ones, if there are any."""
    try:
        members = contacts(address, run.entry_id, key) if is_url(address) else []
    except GossipError:
        return run
    # If a member has moved, its latest address wins.
    addresses = {bytes.fromhex(contact.key): contact.address for contact in members}
    if not addresses:
        return run
    seeds = tuple(
        (addresses[member], member) for member in random.sample(list(addresses), min(len(addresses), SEEDS_MAX))
    )
    return replace(run, ticket=replace(parse_ticket(run.ticket), seeds=seeds).text())


def has_published_experiment(run: OpenRun, run_dir: Path) -> bool:
    """Return whether the node received the settings that the run's owner signed, since a peer could send others."""
    if not run.experiment_sha256:
        return True
    try:
        return experiment_digest(parse_json(RunFolder(run_dir).description().canonical)) == run.experiment_sha256
    except GossipError:
        return True  # the node reports a damaged folder itself
