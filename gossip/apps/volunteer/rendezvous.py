"""Keeps a run reachable after its ticket's members have left: volunteers report their addresses to the directory."""

from __future__ import annotations

import contextlib
import random
from dataclasses import replace
from pathlib import Path

from gossip.apps.directory.client import contacts, is_url
from gossip.apps.directory.contacts import Contact
from gossip.apps.directory.entry import sha256_of
from gossip.apps.volunteer.runs import OpenRun
from gossip.errors import GossipError
from gossip.net.tickets import SEEDS_MAX, parse_ticket
from gossip.runs import RunFolder
from gossip.runs.swarmfile import read_swarm_file
from gossip.util.text import parse_json


def report(address: str, key: str, run: OpenRun, run_dir: Path) -> None:
    """Tell the directory where the node in `run_dir` accepts connections, if it does. May wait long for the network."""
    with contextlib.suppress(GossipError, ValueError):  # plain files take no reports; a run needs no directory
        swarm = read_swarm_file(run_dir)
        if swarm is not None and swarm.address:
            contacts(address, run.entry_id, key, [Contact(swarm.address, swarm.key)])


def by_other_members(address: str, key: str, run: OpenRun) -> OpenRun:
    """The run with a ticket that names members that reported recently; unchanged if there are none."""
    try:
        found = contacts(address, run.entry_id, key) if is_url(address) else []
    except GossipError:
        return run
    addresses = {bytes.fromhex(each.key): each.address for each in found}  # of a member that has moved, the latest
    if not addresses:
        return run
    seeds = tuple(
        (addresses[member], member) for member in random.sample(list(addresses), min(len(addresses), SEEDS_MAX))
    )
    return replace(run, ticket=replace(parse_ticket(run.ticket), seeds=seeds).text())


def is_as_published(run: OpenRun, run_dir: Path) -> bool:
    """Whether a node has got the experiment that the owner signed: whoever lets it in could send another one."""
    if not run.experiment_sha256:
        return True
    try:
        return sha256_of(parse_json(RunFolder(run_dir).experiment().canonical())) == run.experiment_sha256
    except GossipError:
        return True  # the node says itself what is wrong with its folder
